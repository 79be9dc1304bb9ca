"""A service's database in SQLite."""
