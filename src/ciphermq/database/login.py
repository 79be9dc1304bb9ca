"""Makes all of the client's own connections to PostgreSQL, with asyncpg or with psycopg.

A login tries the address's hosts in turn, beginning with the last host that accepted writes, and
skips hosts that are read-only. So a new connection finds the new primary after a failover.
`session_check` then verifies the session.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from typing import Any, Final, NamedTuple, Self

import asyncpg

from ciphermq._common import key_service
from ciphermq._common.asyncpg_home import skipping_closed_home
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.process import forking, threads
from ciphermq.database import engines, failures, settings
from ciphermq.database.address import DatabaseAddress, host_text
from ciphermq.database.operations import Operation, Rows, Sql, perform, perform_async
from ciphermq.database.private_attributes import asyncpg_socket
from ciphermq.database.schema import TableSet
from ciphermq.database.session_check import ActualSession, SessionCheck
from ciphermq.database.shortage import ConnectionShortage
from ciphermq.errors import CipherMQError, KeyServiceFailed, UsageError
from ciphermq.transport.asyncpg_loop import loop_for

DATABASE_CONNECT: Final = 10.0  # limit
"""How long an Inbox, an Outbox or a service waits for a host of PostgreSQL to connect, before it
tries the next."""

PASSWORD_COMMAND: Final = key_service.POSTGRES_PASSWORD_COMMAND

ASYNCPG_FAILURES: Final = (
    OSError,
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    # Raised when the server has gone, and the connection has not noticed yet.
    asyncpg.InternalClientError,
)

_ABOUT_SESSION: Final = """
    SELECT current_setting('transaction_read_only') = 'on', pg_backend_pid(),
        extract(epoch FROM pg_postmaster_start_time())::text,
        current_setting('transaction_isolation'), current_setting('role'),
        current_setting('search_path'), session_user::text, current_setting('server_encoding'),
        ARRAY(
            SELECT format('SELECT pg_catalog.set_config(%L, %L, false)', name, setting) FROM (
                SELECT name, setting FROM pg_catalog.pg_settings
                WHERE source = 'session' AND name !~ '^transaction_'
                UNION ALL SELECT 'role', current_setting('role')
            ) AS made)
"""


class _SessionRow(NamedTuple):
    """The result of `_ABOUT_SESSION`."""

    is_read_only: bool
    pid: int
    server_started_at: str
    isolation: str
    role: str
    search_path: str
    user: str
    server_encoding: str
    restoring: list[str]
    """The statements that restore the session's role, and the settings that it got by ``SET``."""

    @classmethod
    def from_row(cls, row: tuple[Any, ...]) -> Self:
        return cls(*row)


_Host = tuple[str | None, int | None]


class SessionInfo(NamedTuple):
    """What a login has found out about its connection."""

    place: str
    """Where the database is, without a password."""
    server: str
    """A value that differs between servers, and changes at a restart."""
    has_pooler: bool
    is_serialisable: bool
    local: dict[str, str]
    """The role and the search path that each transaction must set, because the session doesn't have
    them after the login.
    """
    inherits_options: bool
    """Whether server options, such as a search path, come from somewhere other than the address
    itself, for example from an environment variable or an SQLAlchemy engine.
    """
    poolers_settings: list[str]
    """The statements that restore a pooler's own session settings after the session was reset.
    PgBouncer's `connect_query` is one source of such settings.
    """
    dropped_schema: str
    """If a pooler has dropped the search path that the address requests, so that the session uses
    the tables of another schema, this is the requested schema. Otherwise it is empty.
    """


def is_read_only(connection: Any) -> bool:
    """Return whether the server has reported to asyncpg that it no longer accepts writes.

    PostgreSQL 14 and later report that with any answer. With an older server, we notice only when a
    write is refused.
    """
    return getattr(connection.get_settings(), "default_transaction_read_only", "") == "on"


class DatabaseLogin:
    """Opens connections to one database. Several connections may share this object, from any
    threads and event loops.
    """

    def __init__(self, where: object) -> None:
        """Remember the address. Raises `UsageError` if `where` is malformed."""
        # The address is normally parsed only once, here. For a Django connection it is read at each
        # login instead, because Django's test runner changes the database's name.
        django = type(where).__module__.startswith("django.") or hasattr(where, "settings_dict")
        self.adopted: Mapping[str, str] = {}
        """The role and the search path that the application's own connections have."""
        self.shortage = ConnectionShortage()
        self._where = where
        self._fixed = None if django else DatabaseAddress(where)
        self._last_host: _Host | None = None
        self._has_pooler = False
        self._encoding: dict[str, str] = {}
        """Overrides psycopg's client encoding, once the default has turned out to be SQL_ASCII."""
        self._warned: set[str] = set()
        self._password: str | None = None
        """The password from the key service, cached until the database refuses it."""

    def __str__(self) -> str:
        return str(self._given())

    async def asyncpg(
        self, tables: TableSet, *, prepares: bool, **options: Any
    ) -> tuple[Any, SessionInfo]:
        """Connect with asyncpg. With `prepares`, the connection caches named prepared statements,
        unless it goes through a pooler.

        Raises the error class of `tables`, or `UsageError` for a malformed setting.
        """
        while True:
            address, local = await self._completed(tables)
            fetched = self._lacks_password(address)
            if fetched:
                await threads.in_thread(self._fetch_password, address, tables)
            attempt = _Attempt(address, local | dict(self.adopted), ASYNCPG_FAILURES)
            for host in self._hosts(address):
                with attempt.at(host):
                    async with asyncio.timeout(DATABASE_CONNECT):
                        return await self._asyncpg_at(host, attempt, tables, prepares, options)
            self._raise_unless_rotated(attempt, tables, fetched=fetched)

    def psycopg(self, tables: TableSet) -> tuple[Any, SessionInfo]:
        """Connect with psycopg, in autocommit mode. The connection prepares statements, unless it
        goes through a pooler.
        """
        library = import_module("psycopg")
        while True:
            address = self._given().completed()
            fetched = self._lacks_password(address)
            if fetched:
                self._fetch_password(address, tables)
            errors = (library.Error, *ASYNCPG_FAILURES)
            attempt = _Attempt(address, _role_of(address) | dict(self.adopted), errors)
            for host in self._hosts(address):
                with attempt.at(host):
                    return self._psycopg_at(library, host, attempt, tables)
            self._raise_unless_rotated(attempt, tables, fetched=fetched)

    @holds_secrets
    async def _asyncpg_at(
        self,
        host: _Host,
        attempt: _Attempt,
        tables: TableSet,
        prepares: bool,
        options: dict[str, Any],
    ) -> tuple[Any, SessionInfo]:
        caches = prepares and not self._has_pooler
        with skipping_closed_home():
            connection = await asyncpg.connect(
                attempt.address.login,
                host=host[0],
                port=host[1],
                loop=loop_for(host[0]),
                **({} if caches else {"statement_cache_size": 0}),
                **{"password": self._password} | attempt.address.arguments | options,
            )
        try:
            if not connection.is_closed():
                sock = asyncpg_socket(connection)
                forking.keep_descriptor_from_children(sock.fileno())
                settings.keep_alive(sock, attempt.address.settings)
            encoding = connection.get_settings().client_encoding
            accepting = self._accept(host, attempt, tables, connection.get_server_pid(), encoding)
            session = await perform_async(accepting, partial(_fetch_asyncpg, connection))
        except BaseException:
            connection.terminate()
            raise
        # We have just found a pooler, which would not keep named statements. asyncpg's statement
        # cache can only be disabled when connecting, so we connect again.
        if caches and session.has_pooler:
            connection.terminate()
            return await self._asyncpg_at(host, attempt, tables, False, options)
        return connection, session

    @holds_secrets
    def _psycopg_at(
        self, psycopg: Any, host: _Host, attempt: _Attempt, tables: TableSet
    ) -> tuple[Any, SessionInfo]:
        known = {each.keyword.decode() for each in psycopg.pq.Conninfo.get_defaults()}
        given = {name: value for name, value in attempt.address.settings.items() if name in known}
        defaults = {
            "connect_timeout": int(DATABASE_CONNECT),
            "application_name": "ciphermq",
            "password": self._password,
            **{name: value for name, value in settings.KEEPALIVES.items() if value},
        }
        one_host = {"host": host[0], "port": host[1], "hostaddr": "", "target_session_attrs": "any"}
        override = self._encoding
        connection = psycopg.connect(autocommit=True, **defaults | given | one_host | override)
        forking.keep_descriptor_from_children(connection.fileno())
        encoding = connection.info.parameter_status("client_encoding")
        if encoding == "SQL_ASCII" and not override:  # psycopg would return bytes for text
            connection.close()
            self._encoding = {"client_encoding": "UTF8"}
            return self._psycopg_at(psycopg, host, attempt, tables)
        try:
            accepting = self._accept(host, attempt, tables, connection.info.backend_pid, encoding)
            session = perform(accepting, partial(_fetch_psycopg, psycopg, connection))
        except BaseException:
            connection.close()
            raise
        if session.has_pooler:
            connection.prepare_threshold = None
        return connection, session

    def _accept(
        self, host: _Host, attempt: _Attempt, tables: TableSet, pid: int, encoding: str
    ) -> Operation[SessionInfo]:
        check = SessionCheck(attempt.address, tables, self._warned)
        check.encoding(encoding)
        (row,) = yield Sql(_ABOUT_SESSION)
        session = _SessionRow.from_row(row)
        if session.is_read_only:
            raise asyncpg.ReadOnlySQLTransactionError("it is a standby, or read-only")
        # A pooler tells its client a made-up process id, so a mismatch reveals the pooler.
        has_pooler = pid != session.pid
        self._last_host, self._has_pooler = host, has_pooler
        present = {"role": session.role, "search_path": session.search_path}
        local = {name: value for name, value in attempt.local.items() if value != present[name]}
        actual = ActualSession(
            session.user, session.role, session.search_path, session.server_encoding
        )
        dropped_schema = yield from check.verify(actual, local, has_pooler=has_pooler)
        address = attempt.address
        return SessionInfo(
            place=str(address),
            server=session.server_started_at,
            has_pooler=has_pooler,
            is_serialisable=session.isolation == "serializable",
            local=local,
            inherits_options=address.inherits_options,
            poolers_settings=list(session.restoring) if has_pooler else [],
            dropped_schema=dropped_schema,
        )

    def _given(self) -> DatabaseAddress:
        return self._fixed or DatabaseAddress(self._where)

    def _hosts(self, address: DatabaseAddress) -> list[_Host]:
        return sorted(address.hosts, key=lambda each: each != self._last_host)

    async def _completed(self, tables: TableSet) -> tuple[DatabaseAddress, dict[str, str]]:
        """Return the full address, and the role and search path to set.

        libpq's service file and SQLAlchemy's engine are consulted at each login, because either may
        have a new password.
        """
        given = self._given()
        if given.engine is None:
            address = given.completed()
            return address, _role_of(address)
        try:
            async with asyncio.timeout(DATABASE_CONNECT):
                arguments, local = await engines.settings_of(given.engine)
            return given.completed(arguments), local
        except CipherMQError:
            raise
        except Exception as error:  # from the application's listeners or driver
            raise failures.explained_login(error, tables, "SQLAlchemy's engine") from error

    def _lacks_password(self, address: DatabaseAddress) -> bool:
        """Return whether the password must first be fetched from the key service."""
        command = os.environ.get(PASSWORD_COMMAND, "").strip()
        return bool(command) and not address.has_password and self._password is None

    def _fetch_password(self, address: DatabaseAddress, tables: TableSet) -> None:
        command = os.environ[PASSWORD_COMMAND].strip()
        try:
            self._password = key_service.fetch_secret(command, PASSWORD_COMMAND)
        except KeyServiceFailed as error:
            message = f"the {tables.name} has no password for {address}: {error}"
            raise tables.error(message, temporary=True) from error

    def _raise_unless_rotated(self, attempt: _Attempt, tables: TableSet, *, fetched: bool) -> None:
        """Raise the error that explains why no host has worked.

        But return if the database has refused the cached password from the key service. That
        password may have been rotated, so the caller fetches it again and retries.
        """
        if attempt.is_refused and not attempt.address.has_password:
            self._password = None
            if not fetched and self._lacks_password(attempt.address):
                return
        raise failures.failed_login(
            tables,
            f"the {tables.name} can't connect to {attempt.address} ({'; '.join(attempt.reasons)})"
            + attempt.remedy,
            attempt.failures,
        )


async def _fetch_asyncpg(connection: Any, statement: Sql) -> Rows:
    prepared = await connection.prepare(statement.text, name="")
    return [tuple(row) for row in await prepared.fetch(*statement.values)]


def _fetch_psycopg(psycopg: Any, connection: Any, statement: Sql) -> Rows:
    with psycopg.RawCursor(failures.unwrapped(connection)) as cursor:
        return list(cursor.execute(statement.text, statement.values))


def _role_of(address: DatabaseAddress) -> dict[str, str]:
    return {"role": address.role} if address.role else {}


class _Attempt:
    """One pass over the hosts, which collects the reason why each host has failed."""

    def __init__(
        self, address: DatabaseAddress, local: dict[str, str], errors: tuple[type[Exception], ...]
    ) -> None:
        self.address = address
        self.local = local
        self.reasons: list[str] = []
        self.remedy = ""
        self.failures: list[BaseException] = []
        self.is_refused = False
        self._errors = errors

    @contextmanager
    def at(self, host: _Host) -> Iterator[None]:
        try:
            yield
        except self._errors as error:
            self.reasons.append(f"{host_text(*host)}: {self._reason(error)}")
            self.failures.append(error)
            # libpq reports no SQLSTATE while it connects, so check the text too.
            self.is_refused |= failures.is_login_refused(error) or "authentication" in str(error)
            self.remedy = self._remedy(error) or self.remedy
        except ValueError:  # Hide the error's text, which may quote a secret value
            raise UsageError(
                f"a setting in the address of {self.address} has a value that is not allowed"
            ) from None

    def _remedy(self, error: BaseException) -> str:
        if self.is_refused:
            return ": correct the user and the password in its address"
        if failures.sqlstate(error) == "3D000":
            return ": create that database, or correct its name in the address"
        if "unsupported startup parameter" in str(error):
            return ": remove it from the address, and set its values with `ALTER ROLE … SET`"
        if "root certificate file" in str(error):
            return ": name the CA's file in `sslrootcert`, or add sslrootcert=system"
        return ": is the server running?" * isinstance(error, ConnectionRefusedError)

    def _reason(self, error: BaseException) -> str:
        # The `ssl` module's error doesn't name the file, so find out which one it is.
        if isinstance(error, FileNotFoundError | PermissionError):
            for setting, path in self.address.files.items():
                if not os.access(path, os.R_OK):
                    return f"the file of `{setting}` is missing or can't be read"
        return failures.reason(error)
