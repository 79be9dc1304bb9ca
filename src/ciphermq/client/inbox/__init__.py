"""The Inboxes in SQLite and PostgreSQL. They implement `receiving.inbox_base`."""
