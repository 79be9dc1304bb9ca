"""The Outbox in PostgreSQL."""
