"""Our tables in the application's PostgreSQL. Inbox and Outbox share this.

Their logic is written once, as generators that yield statements (`operations`). It runs on the
application's connection and in its transaction (`application`, `drivers`), or on a connection of
our own (`connection`, `login`). A `guard` keeps a transaction whole.
`schema` creates the tables and checks their version, and `failures` explains a
driver's errors. `address` reads where the database is, adds what libpq (`environment`) and
SQLAlchemy (`engines`) would, and refuses the `settings` that it can't apply.

Nothing outlives a transaction: no session lock, setting, LISTEN or, without `prepare`, named
statement of ours. So all of it works behind a pooler in transaction mode. The application's driver
is never imported here before the application has done so.
"""
