"""A service's database in PostgreSQL. It is imported late, since its drivers are slow to load."""
