"""The Outbox in SQLite."""
