"""Resolves the ORM object given as a service's `database` to its current connections or engine.

A service is created at import time, when Django may have no settings yet, and an application
factory has not yet made its engine. Tests may also replace the settings or the engine later. So the
object is resolved once at the start of each run, and at each use while the service is not running.
To tell which ORM an object belongs to, we look at the package that defines its class, as
`database.drivers` does.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any

from ciphermq.database import failures, private_attributes
from ciphermq.errors import UsageError
from ciphermq.service.borrowed import BorrowedConnection, BorrowedDjangoConnection
from ciphermq.service.orm import flask_apps
from ciphermq.service.orm.global_session import GlobalSession
from ciphermq.service.orm.sessions import BorrowedSession, continuing


@dataclass(frozen=True)
class DjangoSource:
    """Provides Django's connections for one database alias. Each thread has its own connection."""

    alias: str
    vendor: str
    file: object
    """Django's database setting ``NAME`` if the database is SQLite, and otherwise None.

    Django's test runner changes that setting to switch to the test database. Because of this field,
    a `DjangoSource` from before the switch doesn't equal one from after it.
    """
    given: object = field(compare=False)
    is_async = False

    def connection(self) -> Any:
        """Return this thread's connection, which may not be open."""
        return import_module("django.db").connections[self.alias]

    def connect(self) -> AbstractContextManager[Any]:
        """Open this thread's connection. Return a context manager that yields the connection, and
        leaves it open on exit.
        """
        connection = self.connection()
        is_new = connection.connection is None
        connection.ensure_connection()
        if is_new and connection.settings_dict["CONN_MAX_AGE"] != 0:
            # A pooler such as PgBouncer that has no free connection accepts the login, but delays
            # the first statement. We run a statement now, so that this wait counts as connecting,
            # and not as the handler's time.
            connection.is_usable()
        return nullcontext(connection)

    def wrap(self, connection: object) -> BorrowedConnection:
        """Wrap one of Django's connections for use by a handler or a transaction."""
        return BorrowedDjangoConnection(connection)

    def check(self, *, is_async: bool) -> None:
        """Raise `UsageError` if Django can't run a function in a transaction, because the function
        is async or AUTOCOMMIT is off.
        """
        if is_async:
            raise UsageError(
                "Django has no transactions in asynchronous code: remove `async`, and call such a "
                "function through `sync_to_async`"
            )
        if not self.connection().settings_dict["AUTOCOMMIT"]:
            raise UsageError(
                f"Django's database {self.alias!r} has AUTOCOMMIT off, so `atomic` never commits: "
                "remove that setting"
            )

    def scope_transaction(self) -> None:
        """Return None. Unlike SQLAlchemy, Django has no session object that `Service.transaction`
        would have to reuse.
        """


@dataclass(frozen=True)
class AlchemySource:
    """Provides connections from a SQLAlchemy engine, and sessions on them if the application uses
    sessions.
    """

    bind: Any
    """The engine, or the connection to which a test has bound the sessions."""
    sessions: Callable[[], Any] | None = None
    scoped: Any = None
    app: Any = None
    """The Flask application in whose context handlers run, or None."""

    @property
    def vendor(self) -> str:
        """The kind of database."""
        return str(self.bind.dialect.name)

    @property
    def is_async(self) -> bool:
        """Whether the engine's connections are asynchronous."""
        return bool(self.bind.dialect.is_async)

    @property
    def engine(self) -> Any:
        """The engine, also if the sessions are bound to one of its connections."""
        return self.bind if hasattr(self.bind, "pool") else self.bind.engine

    @property
    def is_two_phase(self) -> bool:
        """Whether the sessions use two-phase commit, and so must begin their transactions
        themselves.
        """
        return bool(getattr(self.sessions, "kw", {}).get("twophase"))

    def connect(self) -> Any:
        """Return a context manager that yields a connection from the engine's pool."""
        if self.bind is not self.engine:
            raise UsageError(
                "the sessions are bound to one connection, which a service's threads can't share: "
                "bind them to an engine, or test with `ciphermq.testing.InlineBroker`"
            )
        return self.bind.connect()

    def wrap(self, connection: object) -> BorrowedConnection:
        """Wrap one of the engine's connections for use by a handler or a transaction, with a new
        session if the application uses sessions.
        """
        if self.sessions is None:
            return BorrowedConnection(connection, is_async=self.is_async)
        scope = None if self.scoped is None else GlobalSession(self.scoped, self.app)
        return BorrowedSession(connection, self.sessions, scope)

    def check(self, *, is_async: bool) -> None:
        """Raise `UsageError` unless the function and the engine are both async or both blocking."""
        if is_async != self.is_async:
            kind, remedy = ("asynchronous", "add") if self.is_async else ("blocking", "remove")
            raise UsageError(f"the service's engine is {kind}: {remedy} `async`")

    def scope_transaction(self) -> AbstractContextManager[Any] | None:
        """Return a context manager that runs `Service.transaction` in the caller's current
        `scoped_session`, such as a Flask view's `db.session`. Return None if the caller has no such
        session.

        A new session would lack the caller's objects, and would wait for the caller's locks.
        """
        if self.scoped is None:
            return None
        if self.app is None:
            has_session = self.scoped.registry.has()
        else:
            has_session = flask_apps.current() is self.app
        return continuing(self.scoped()) if has_session else None


OrmSource = DjangoSource | AlchemySource


def is_orm(where: object) -> bool:
    """Return whether `source_of` supports this kind of object, without reading the ORM's
    settings.
    """
    if failures.library(where) == "sqlalchemy":
        return any(hasattr(where, name) for name in ("pool", "kw", "session_factory"))
    return django_alias(where) is not None or flask_apps.is_extension(where)


def source_of(where: Any) -> OrmSource:
    """Return the current source of connections for `where`, an object that `is_orm` accepts. This
    doesn't connect. Raises `UsageError`.
    """
    where = failures.unwrapped(where)
    if (alias := django_alias(where)) is not None:
        connection = import_module("django.db").connections[alias]
        file = connection.settings_dict["NAME"] if connection.vendor == "sqlite" else None
        return DjangoSource(alias, connection.vendor, file, where)
    if flask_apps.is_extension(where):
        return _of_scoped(where.session, where)
    if hasattr(where, "session_factory"):
        return _of_scoped(where, getattr(where.session_factory, "kw", {}).get("db"))
    return AlchemySource(_bind_of(where), where) if hasattr(where, "kw") else AlchemySource(where)


def _of_scoped(scoped: Any, extension: Any) -> AlchemySource:
    sessions = scoped.session_factory
    options = getattr(sessions, "kw", {})
    if options.get("twophase"):
        raise UsageError("a `scoped_session` with twophase=True can't join a handler's transaction")
    if not flask_apps.is_extension(extension):
        return AlchemySource(_bind_of(sessions), sessions, scoped, flask_apps.current())
    app, engine = flask_apps.app_and_engine(extension)
    # Flask-SQLAlchemy's own sessions have the option `db`, and use the extension's engine. But a
    # test may have replaced `db.session` with ordinary sessions that are bound to another engine.
    return AlchemySource(engine if "db" in options else _bind_of(sessions), sessions, scoped, app)


def _bind_of(sessions: Any) -> Any:
    if (bind := getattr(sessions, "kw", {}).get("bind")) is not None:
        return bind
    session = sessions()
    try:
        return getattr(session, "bind", None) or session.get_bind()
    except import_module("sqlalchemy.exc").UnboundExecutionError:
        raise UsageError(
            "the sessions of the service's `database` have no engine yet: call their "
            "`configure(bind=engine)`, or your application factory, before using the service"
        ) from None


def django_alias(where: object) -> str | None:
    """Return the alias of a Django connection, or None for any other object."""
    if failures.library(where) != "django":
        return None
    return private_attributes.django_alias(failures.unwrapped(where))


def orm_connection(db: Any) -> Any:
    """Return the connection of `db` if it is a blocking SQLAlchemy session, and otherwise `db`
    itself.
    """
    is_session = failures.library(db) == "sqlalchemy" and hasattr(db, "query")
    return db.connection() if is_session else db


def sqlite_connection(db: Any) -> sqlite3.Connection:
    """Return the `sqlite3` connection under an ORM's session or connection. Raises `UsageError`."""
    found = orm_connection(db)
    if django_alias(found) is not None:
        found.ensure_connection()
        found = found.connection
    elif hasattr(found, "exec_driver_sql") and not found.dialect.is_async:
        found = found.connection.driver_connection
    if not isinstance(found := failures.unwrapped(found), sqlite3.Connection):
        raise UsageError(
            f"this {type(db).__name__} has no sqlite3 connection to the service's database: give "
            "`django.db.connection`, or SQLAlchemy's session or connection, such as `db.session`"
        )
    return found
