"""PostgreSQL and SQLite for tests, with the catalogs, Inboxes and Outboxes in them."""
