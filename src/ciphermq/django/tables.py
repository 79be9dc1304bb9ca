"""Creates the tables of Outbox, Inbox and Service in a Django project, or upgrades them.

Tables that exist already are upgraded, and keep their messages. So a project can keep a migration
of its own that has the text of `schema_sql()` in a `RunSQL`. If that migration runs the statements
from `RunPython`, the project must empty its `operations`. `migrate ciphermq zero` keeps the tables,
`flush` empties them, and `dumpdata` leaves them out.
"""

from __future__ import annotations

from typing import Any, Final

from django.db import connections, router, transaction
from django.db.migrations.operations.base import Operation

from ciphermq.client.inbox.postgres_tables import TABLES as INBOX_TABLES
from ciphermq.client.outbox.postgres.postgres_tables import TABLES as OUTBOX_TABLES
from ciphermq.database.application import ApplicationSide
from ciphermq.service.postgres.claims import CLAIM_TABLES
from ciphermq.service.postgres.database import HISTORY_TABLES as SERVICE_TABLES

APP_LABEL: Final = "ciphermq"

_TABLE_SETS: Final = (OUTBOX_TABLES, INBOX_TABLES, SERVICE_TABLES, CLAIM_TABLES)


def belong_in(connection: Any) -> bool:
    """Return whether CipherMQ's tables belong in the database of a Django `connection`.

    They do if it is PostgreSQL, unless the project's database routers exclude it.
    """
    is_postgres = connection.vendor == "postgresql"
    return bool(is_postgres and router.allow_migrate(connection.alias, APP_LABEL))


class UpdateTables(Operation):
    """A migration operation that creates or upgrades CipherMQ's tables."""

    def describe(self) -> str:
        return "Create or upgrade the tables of Outbox, Inbox and Service"

    def state_forwards(self, app_label: str, state: object) -> None:
        """Do nothing, because there are no models to change."""

    def database_forwards(self, app_label: str, schema_editor: Any, *states: object) -> None:
        connection = schema_editor.connection
        if not belong_in(connection):
            return
        if schema_editor.collect_sql:  # `sqlmigrate` only prints the SQL
            schema_editor.collected_sql += [tables.sql() for tables in _TABLE_SETS]
        else:
            _update(connection, _migrations(connection))

    def database_backwards(self, app_label: str, schema_editor: Any, *states: object) -> None:
        """Keep the tables when the migration is reversed.

        Dropping them would lose unsent messages, and let received ones be handled twice.
        """


def after_migrate(using: str, plan: object = None, **_: object) -> None:
    """Create or upgrade the tables after `migrate`.

    A project may create the tables in a migration of its own, with SQL from an earlier release of
    CipherMQ. This function then upgrades them. It also creates the tables in a test database that
    has migrations turned off. `flush` sends the same signal, but without a `plan`, and is ignored.
    """
    connection = connections[using]
    if plan is None or not belong_in(connection):
        return
    migrations = _migrations(connection)
    applied = any(app == APP_LABEL for app, _name in migrations.applied_migrations)
    if applied or APP_LABEL in migrations.unmigrated_apps:
        _update(connection, migrations)


def _migrations(connection: Any) -> Any:
    from django.db.migrations.loader import MigrationLoader

    return MigrationLoader(connection)


def _update(connection: Any, migrations: Any) -> None:
    pending = [
        str(getattr(operation, "sql", ""))
        for key, migration in migrations.graph.nodes.items()
        if key not in migrations.applied_migrations
        for outer in migration.operations
        for operation in getattr(outer, "database_operations", [outer])
    ]
    for tables in _TABLE_SETS:
        # A project that used CipherMQ before this Django app existed creates the tables in a
        # migration of its own, with `schema_sql()`. In a new database, such as a test database,
        # that migration would fail if the tables already existed. So don't create them while such a
        # migration is pending.
        if not any(f"CREATE TABLE ciphermq_{tables.name}_schema" in sql for sql in pending):
            with transaction.atomic(connection.alias):
                ApplicationSide(tables).create_tables(connection)
