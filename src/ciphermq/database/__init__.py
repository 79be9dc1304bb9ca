"""Access to our tables in the application's PostgreSQL, shared by the Inbox and the Outbox.

Their logic is written once, as generators that yield statements (`operations`). An operation runs
either in the application's transaction (`application`, `drivers`), or on a connection of our own
(`connection`, `login`). The `guard` keeps the application from ending a transaction early.

`schema` creates the tables and checks their version, and `failures` explains a driver's errors.
`address` parses where the database is, adds the settings that libpq (`environment`) and SQLAlchemy
(`engines`) would add, and refuses the `settings` that it can't apply.

Behind a connection pooler such as PgBouncer, we leave no state in a session after a transaction: no
lock, no setting and no LISTEN. Named statements are used there only if the application sets
`prepare`. So everything works with a pooler in transaction mode. The application's driver is never
imported here before the application has imported it.

The package `sqlite` gives the same access to our tables in SQLite.
"""
