"""Access to our tables in SQLite, shared by the Inbox, the Outbox and a service.

`store` opens a file or borrows the application's connection, and runs transactions. `sqlite_locks`
waits for locks, and `sqlite_wal` chooses the journal mode. For PostgreSQL, see
`ciphermq.database`.
"""
