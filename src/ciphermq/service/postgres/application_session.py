"""Finds out which database, schema and role the application's connections really use.

A pool's hook, an engine's listener or a signal of Django's may set the role or the search path
after the login. If our own connections lacked those settings, handlers would write to one Outbox
and the relay would read another.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final, NamedTuple

from ciphermq._common import django_connections
from ciphermq.client.outbox.postgres.postgres_tables import TABLES
from ciphermq.database import failures
from ciphermq.database.operations import Operation, Rows, query
from ciphermq.errors import CipherMQError, UsageError
from ciphermq.service.borrowed import APPLICATION

_DATABASE: Final = (
    "SELECT datname || ' ' || oid::text FROM pg_catalog.pg_database"
    " WHERE datname = current_database()"
)
_SESSION: Final = (
    f"SELECT ({_DATABASE}), current_setting('role'), current_setting('search_path'),"
    " current_schemas(false)::text[], to_regclass('ciphermq_outbox_schema') IS NOT NULL"
)


class ApplicationSession(NamedTuple):
    """The database, role and schemas that one of the application's connections uses."""

    database: str
    role: str
    search_path: str
    schemas: list[str]
    has_outbox: bool

    @property
    def settings(self) -> dict[str, str]:
        """The settings that the service's own connections must copy."""
        return {"role": self.role, "search_path": self.search_path}

    def check_same_database(self, read: Callable[[Operation[Rows]], Rows], place: str) -> None:
        """Raise `UsageError` unless the service's own connection leads to the same database as the
        application's. `read` runs a query on the service's connection.
        """
        if read(query(_DATABASE)) != [(self.database,)]:
            raise UsageError(
                f"the application's connections lead to another database than their pool's "
                f"address, {place}, to which the Inbox and the relay connect: put all settings "
                "into the pool's URL"
            )


def session_on(db: object) -> ApplicationSession:
    """Return the database, role and schemas that a blocking connection uses."""
    return ApplicationSession(*APPLICATION.ask(db, _SESSION)[0])


async def session_on_async(db: object) -> ApplicationSession:
    """Return the database, role and schemas that an asynchronous connection uses."""
    return ApplicationSession(*(await APPLICATION.ask_async(db, _SESSION))[0])


def borrowed_session(pool: Any) -> ApplicationSession:
    """Borrow a connection from a blocking pool, and return its database, role and schemas."""
    with _explained(), ExitStack() as stack:
        stack.enter_context(django_connections.as_in_request())
        borrowed = stack.enter_context(pool.borrow())
        bare = session_on(borrowed.connection)
        borrowed.check_driver()
        with borrowed.working() as db:
            return _checked(bare, session_on(db))


async def borrowed_session_async(pool: Any) -> ApplicationSession:
    """Borrow a connection from an asynchronous pool, and return its database, role and schemas."""
    with _explained():
        async with pool.borrow_async() as borrowed:
            bare = await session_on_async(borrowed.connection)
            borrowed.check_driver()
            async with borrowed.working_async() as db:
                return _checked(bare, await session_on_async(db))


def _checked(bare: ApplicationSession, handlers: ApplicationSession) -> ApplicationSession:
    """Raise `UsageError` if the application's SQLAlchemy session listeners remove the first schema
    from the connection's search path. Otherwise return `bare`.

    `bare` describes the connection before those listeners have run, which is when the Inbox's row
    is written. `handlers` describes the connection afterwards, as a handler sees it.
    """
    if bare.schemas[:1] and bare.schemas[0] not in handlers.schemas:
        raise UsageError(
            f"a listener of SQLAlchemy's session removes the schema {bare.schemas[0]} from the "
            "search_path, so handlers and relay would use different tables: set the search_path "
            "in the engine's `connect` listener, or in its URL"
        )
    return bare


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except CipherMQError:
        raise
    except Exception as error:  # from the pool, its hooks or its driver
        raise failures.explained_login(error, TABLES, "the application's pool") from error
