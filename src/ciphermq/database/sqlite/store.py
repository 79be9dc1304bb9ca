"""Access to SQLite, either in a file of our own or in the application's database.

The Inbox and the Outbox share this code. It decides how a file is opened, what the application's
connection must allow, how our tables are created, and which error a failure raises.
"""

from __future__ import annotations

import os
import re
import sqlite3
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any, Final

from ciphermq._common import disk, limits, old_alembic, ownership, system
from ciphermq._common.database_urls import POSTGRES_SCHEME
from ciphermq._common.presence import is_file
from ciphermq._common.process import greenlets
from ciphermq._common.process.process_mark import this_process
from ciphermq.database.sqlite import sqlite_locks, sqlite_wal
from ciphermq.errors import CipherMQError, UsageError

_PAGE_SIZE: Final = 32 * limits.KIB
"""The page size of a new file. With this size, storing a payload of half a megabyte costs half as
much as with SQLite's default of 4 KiB. But small commits cost more, as they write whole pages.
"""

_POSTGRES: Final = re.compile(rf"\s*{POSTGRES_SCHEME}:/|(?:.*\s)?(?:dbname|password)\s*=")
"""Matches a PostgreSQL URL or connection string. It expects only one slash after the scheme,
because `Path` collapses the two.
"""

_VERSION_TABLE: Final = "CREATE TABLE IF NOT EXISTS {} (version INTEGER NOT NULL)"

_SERVICE_MARK: Final = "ciphermq: service"
"""The stored name `outbox.marks.SERVICE`, by which a service marks an Outbox as its own."""

Values = Sequence[Any] | Mapping[str, Any]
"""The values of a statement's parameters, by position or by name."""

Failure = Callable[[str], CipherMQError]
"""A function that creates the error to raise from a message, such as `StoreError`."""


class SqliteStore:
    """One SQLite connection, for one thread at a time. This class manages its transactions."""

    def __init__(
        self,
        where: str | Path | sqlite3.Connection,
        *,
        name: str,
        schema: Sequence[str],
        failure: Failure,
        added_tables: Mapping[str, str] | None = None,
        timeout: float = limits.STORE_TIMEOUT,
        guest: bool = False,
        claim: Callable[[Path], None] | None = None,
        joins: bool = False,
        movable: bool = False,
        spares_orm: bool = False,
        page_size: int = _PAGE_SIZE,
    ) -> None:
        """Open the database, and create or upgrade the tables, whose names include `name`.

        `schema` has one SQL script for each version of the tables, oldest first. The scripts that
        have not yet been applied to the database are run. `added_tables` has the scripts of tables
        that belong to no version, by name. Those that the database lacks are created.

        Set `guest` for an extra connection to a database that someone else owns, such as the
        application. Its journal mode is then left alone, and the caller ensures that only one
        thread uses the connection at a time. Set `movable` to let threads take turns with the
        connection. Set `spares_orm` to leave the file's permissions and journal mode alone if it is
        the file of a service with an ORM. `page_size` applies only to a new file.

        `claim` is called with the file's path before any table is changed, and may raise. Set
        `joins` to let the tables be created inside a transaction that is already open on the
        connection. A rollback would remove tables that were created that way, so a store that may
        have created them must be used only for that transaction.
        """
        _check_place(where, name)
        self._name = name
        self._failure = failure
        self._owned = not isinstance(where, sqlite3.Connection)
        self._has_write_lock = False
        self.path: Path | None = None
        self._process = this_process()
        self.place = str(where) if self._owned else "the application's database"
        with self._explained(f"the {name} can't be opened"):
            if isinstance(where, sqlite3.Connection):
                self._connection = where
            else:
                self._connection = _connect(Path(where), timeout, guest=guest, movable=movable)
            try:
                self._is_spared = spares_orm and self._owned and _is_orms_file(self._connection)
                if not (isinstance(where, sqlite3.Connection) or guest or self._is_spared):
                    _prepare(Path(where), self._connection, page_size)
                self.path = path_of(self._connection)
                self._is_guest = getattr(self._connection, "is_guest", False)
                is_ours = self._owned or self._is_guest
                self._lacks_wal = is_ours and not sqlite_wal.is_in_wal(self._connection)
                if claim is not None and self.path is not None:
                    claim(self.path)
                if schema:
                    self._migrate(schema, joins=joins)
                if added_tables:
                    self._add_tables(added_tables)
            except BaseException:
                self.close()
                raise

    @property
    def connection(self) -> sqlite3.Connection:
        """The `sqlite3` connection. Raises `UsageError` in a process that did not open it."""
        if self._process.is_inherited():
            # SQLite's locks belong to a process, so two processes that share one connection would
            # damage the file.
            raise UsageError(
                f"the {self._name} in {self.place} was opened before a fork, by process "
                f"{self._process.pid}, and this is {os.getpid()}: open it in each process, after "
                "the fork"
            )
        return self._connection

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """Commit all writes of the block together, or none when it raises.

        SQLite's single write lock is taken first, so nobody can change what the block has read.
        """
        connection = self.connection
        if _autocommit(connection) is False:
            raise UsageError(
                f"the connection to {self.place} always has a transaction open (autocommit=False), "
                f"so the {self._name} can't begin one: open it without that argument"
            )
        if self._in_transaction():
            raise UsageError(
                f"{self.place} is in the middle of another transaction: commit it first, and make "
                f"your own writes inside the {self._name}'s"
            )
        with self._explained(f"the {self._name} can't be written"):
            self._begin()
            _control(connection, "SAVEPOINT ciphermq")
        self._has_write_lock = True
        try:
            yield connection
            self._check_still_open()
            with self._explained(f"the {self._name} can't be written"):
                _control(connection, "COMMIT")
        except BaseException:
            if self._in_transaction():
                connection.execute("ROLLBACK")
            raise
        finally:
            self._has_write_lock = False

    def _begin(self) -> None:
        connection = self.connection
        if self._lacks_wal:
            # Without WAL, a commit is the deletion of the rollback journal, and only EXTRA syncs
            # that deletion.
            connection.execute("PRAGMA synchronous = EXTRA")
        if self._lacks_wal and self._is_guest:
            # Without WAL, a commit must wait for the application's readers, and SQLite blocks all
            # new readers during that wait. So we take the exclusive lock at the start instead, by
            # polling, which holds no lock between attempts.
            sqlite_locks.keep_trying(connection, "BEGIN EXCLUSIVE")
            return
        if self._lacks_wal and self._is_spared:
            # The application's own code runs in this transaction, and may read through its ORM. So
            # we wait for the present readers, but don't keep new ones out.
            self.wait_for_readers()
        _begin(connection)

    def _check_still_open(self) -> None:
        """Raise `UsageError` if the caller's block has committed or rolled back our transaction.

        Our savepoint no longer exists in that case.
        """
        try:
            _control(self.connection, "RELEASE ciphermq")
        except sqlite3.Error:
            raise UsageError(
                "the transaction was committed or rolled back inside its block: leave that to the "
                f"{self._name}, which must write in the same transaction"
            ) from None

    def joined(self) -> AbstractContextManager[sqlite3.Connection]:
        """Write in the connection's open transaction, or in a new one if none is open.

        If no transaction is open and the application's connection is in autocommit mode, this
        raises `UsageError`. ``with connection:`` begins no transaction in that mode, so the
        application's earlier writes in such a block are already committed.
        """
        if self._in_transaction():
            if not self._has_write_lock:
                self._take_write_lock()
            return nullcontext(self._connection)
        if not self._owned and _autocommits_writes(self.connection):
            raise UsageError(
                f"no transaction is open in {self.place}, and its connection begins none by "
                "itself (isolation_level=None or autocommit=True), not even for `with "
                "connection:`, so the changes would not be one transaction: write inside `with "
                f"{self._name}.transaction():`, or open the connection without that argument"
            )
        return self.transaction()

    def _take_write_lock(self) -> None:
        """Take the write lock in the application's transaction, with a write that changes nothing.

        After a plain ``BEGIN``, SQLite waits for the lock only if the first statement writes. If we
        ran a query first, a later write would fail at once if another connection has the lock.
        """
        table = f"ciphermq_{self._name}_schema"
        with self._explained(f"the {self._name} can't be written"):
            try:
                self.connection.execute(f"DELETE FROM {table} WHERE 0")  # noqa: S608
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                    raise
                self.connection.execute(_VERSION_TABLE.format(table))

    def _in_transaction(self) -> bool:
        return self.connection.in_transaction

    def ask(self, query: str, values: Values = ()) -> list[tuple[Any, ...]]:
        """Return all rows that `query` finds."""
        try:
            # We don't use the context manager `_explained` here, because entering it would cost as
            # much as a small query.
            return self.connection.execute(query, values).fetchall()
        except (sqlite3.Error, OSError) as error:
            raise self._failed(f"the {self._name} can't be read", error) from error

    def each(self, query: str, values: Values = ()) -> Iterator[tuple[Any, ...]]:
        """Yield the rows that `query` finds, read on demand."""
        with self._explained(f"the {self._name} can't be read"):
            yield from self.connection.execute(query, values)

    def run(self, statement: str, values: Values = ()) -> sqlite3.Cursor:
        """Run one statement inside a `transaction`."""
        try:
            return self.connection.execute(statement, values)
        except (sqlite3.Error, OSError) as error:
            raise self._failed(f"the {self._name} can't be written", error) from error

    def execute(self, statement: str, values: Values = ()) -> list[tuple[Any, ...]]:
        """Run a statement of any kind, and return its rows if it has any."""
        try:
            cursor = self.connection.execute(statement, values)
            return [] if cursor.description is None else cursor.fetchall()
        except (sqlite3.Error, OSError) as error:
            # A failed statement has no description. Its first word only chooses the error's text.
            verb = "read" if statement.startswith(("SELECT", "WITH")) else "written"
            raise self._failed(f"the {self._name} can't be {verb}", error) from error

    def run_alone(self, statement: str) -> None:
        """Run one statement outside a `transaction`. It takes the write lock only if it writes."""
        with self._explained(f"the {self._name} can't be written"):
            if self._lacks_wal:
                sqlite_locks.keep_trying(self.connection, statement)
            else:
                self.connection.execute(statement)

    def lacks_wal(self) -> bool:
        """Return whether commits wait for readers. The application may switch to WAL at any time,
        but can't switch back while this connection is open.
        """
        if self._lacks_wal:
            with self._explained(f"the {self._name} can't be read"):
                self._lacks_wal = not sqlite_wal.is_in_wal(self.connection)
        return self._lacks_wal

    def wait_for_readers(self) -> None:
        """Wait until the reads that would hold up a commit have ended. No lock is kept."""
        self.run_alone("BEGIN EXCLUSIVE")
        self.run("ROLLBACK")

    def wipe_log(self) -> bool:
        """Empty SQLite's write-ahead log, which may still hold deleted rows.

        Returns False if another connection is using the log.
        """
        if self.lacks_wal():
            return True
        with (
            self._explained(f"the {self._name} can't be written"),
            sqlite_locks.waiting_at_most(self.connection, 0),
        ):
            ((busy, _, _),) = self.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        return not busy

    def close(self) -> None:
        """Close the file, unless the connection is the application's."""
        if self._owned and not self._process.is_inherited():
            self._connection.close()

    @contextmanager
    def _explained(self, what: str) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, OSError) as error:
            raise self._failed(what, error) from error

    def _failed(self, what: str, error: Exception) -> CipherMQError:
        text = f"{what} ({self.place}): {error}"
        if sqlite_locks.may_need_wal(error, self.path):
            text += f": {sqlite_locks.WAL_REMEDY}"
        return self._failure(text)

    def _migrate(self, schema: Sequence[str], *, joins: bool) -> None:
        table = f"ciphermq_{self._name}_schema"
        if joins and self._in_transaction():
            self._take_write_lock()
        if self._has_tables(table) and self._version(table) == len(schema):
            return
        with self.joined() if joins else self.transaction():
            # Read the version again, because another process may have migrated the tables while we
            # waited for the lock.
            self.run(_VERSION_TABLE.format(table))
            version = self._version(table)
            if version > len(schema):
                raise self._failure(
                    f"the {self._name} in {self.place} was written by a newer CipherMQ (version "
                    f"{version} of its tables; this one knows {len(schema)}): upgrade CipherMQ"
                )
            if not version and self._is_managed_by_alembic() and old_alembic.is_installed():
                old_alembic.warn_once()
            for script in schema[version:]:
                self._run_script(script)
            self.run(f"DELETE FROM {table}")  # noqa: S608 - a name of our own
            self.run(f"INSERT INTO {table} VALUES (?)", (len(schema),))  # noqa: S608

    def _add_tables(self, scripts: Mapping[str, str]) -> None:
        if self._has_tables(*scripts):
            return
        try:
            with self.joined() if self._in_transaction() else self.transaction():
                # Another process may have created the tables while we waited for the lock.
                for table in self._missing(scripts):
                    self._run_script(scripts[table])
        except CipherMQError as error:
            if getattr(error.__cause__, "sqlite_errorcode", 0) & 0xFF != sqlite3.SQLITE_READONLY:
                raise
            # A read-only file, such as a backup, must still show its status. So this connection
            # gets empty tables of its own.
            for table in self._missing(scripts):
                creation, *_ = scripts[table].split(";")
                self.run(creation.replace("CREATE TABLE", "CREATE TEMP TABLE IF NOT EXISTS"))

    def _missing(self, tables: Collection[str]) -> list[str]:
        return [table for table in tables if not self._has_tables(table)]

    def _run_script(self, script: str) -> None:
        for statement in script.split(";"):
            self.run(statement)

    def _is_managed_by_alembic(self) -> bool:
        query = "SELECT 1 FROM sqlite_master WHERE type = 'table' AND sql GLOB ?"
        return bool(self.ask(query, (f"*[^a-z_]{old_alembic.VERSION_COLUMN}[^a-z_]*",)))

    def _has_tables(self, *tables: str) -> bool:
        # Each send on an application's connection asks this, and `sqlite_master` has no index. So
        # we name the tables in a query, which SQLite compiles again only if the schema has changed.
        names = ", main.".join(tables)
        try:
            self.connection.execute(f"SELECT 1 FROM main.{names} LIMIT 0")  # noqa: S608
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
                raise
            return False
        return True

    def _version(self, table: str) -> int:
        row = self.connection.execute(f"SELECT max(version) FROM {table}").fetchone()  # noqa: S608
        return int(row[0] or 0)


def _begin(connection: sqlite3.Connection) -> None:
    """Begin a transaction with the write lock."""
    if greenlets.are_threads():
        # SQLite's own wait would block all greenlets, including the one that holds the lock.
        sqlite_locks.keep_trying(connection, "BEGIN IMMEDIATE")
    else:
        _control(connection, "BEGIN IMMEDIATE")


def _control(connection: sqlite3.Connection, statement: str) -> None:
    """Run one of the statements by which each of our transactions begins and commits.

    A service gives its handlers' connections a method `run_control`, which keeps these statements
    out of a handler's reach.
    """
    getattr(connection, "run_control", connection.execute)(statement)


def begin_as_a_write_would(connection: sqlite3.Connection) -> bool:
    """Begin a transaction if Python's driver would begin one before the next write.

    Returns whether a transaction is now open.
    """
    if write_would_begin(connection):
        _begin(connection)
    return connection.in_transaction


def write_would_begin(connection: sqlite3.Connection) -> bool:
    """Return whether Python's driver would send ``BEGIN`` before the connection's next write."""
    return not connection.in_transaction and not _autocommits_writes(connection)


def _check_place(where: object, name: str) -> None:
    """Raise `UsageError` if `where` is no SQLite file or connection, such as a PostgreSQL URL.

    The error doesn't quote `where`. A password in it must get neither into an error nor into the
    name of a new file.
    """
    if isinstance(where, sqlite3.Connection):
        return
    if not isinstance(where, str | os.PathLike):
        kind = type(where)
        given = f"{kind.__module__.partition('.')[0]}.{kind.__name__}"
    elif _POSTGRES.match(str(where)) and not os.path.exists(where):  # noqa: PTH110 - never raises
        given = "an address of PostgreSQL"
    else:
        return
    raise UsageError(
        f"this {name} is in SQLite, and needs a file or a sqlite3 connection, not {given}: for "
        f"PostgreSQL, use `ciphermq.Postgres{name.title()}` in Python"
    )


def _autocommit(connection: sqlite3.Connection) -> bool | None:
    """Return the connection's `autocommit`, or None if `isolation_level` decides."""
    mode = connection.autocommit
    return mode if isinstance(mode, bool) else None


def _autocommits_writes(connection: sqlite3.Connection) -> bool:
    """Return whether the connection autocommits, so that only ``BEGIN`` starts a transaction."""
    mode = _autocommit(connection)
    return connection.isolation_level is None if mode is None else mode


class _Connection(sqlite3.Connection):
    """A connection on which attributes can be set, which `sqlite3.Connection` doesn't allow."""

    is_guest = False
    """Whether this is our extra connection to someone else's database. Every store that uses the
    connection must know that, not only the store that has opened it.
    """


class GuestConnection(_Connection):
    """A connection that a command opens to the application's database, and gives to a store."""

    is_guest = True


def _connect(path: Path, timeout: float, *, guest: bool, movable: bool) -> sqlite3.Connection:
    # We create the file ourselves, with a private mode. SQLite would apply only the umask, and a
    # process that opened the file before we changed its mode could read it forever.
    #
    # If the file already exists and is usable, we don't open it ourselves. Closing any descriptor
    # of a file drops all of this process's POSIX locks on it, including those of other SQLite
    # connections. Another process would then delete the write-ahead log that those connections
    # still write to.
    if not (is_file(path) and os.access(path, os.R_OK | os.W_OK)):
        os.close(ownership.open_file(path, os.O_RDWR, disk.PRIVATE))
    connection = sqlite3.connect(
        path,
        timeout=timeout,
        isolation_level=None,  # no implicit transactions
        check_same_thread=not (guest or movable),
        factory=_Connection,
    )
    connection.is_guest = guest
    try:
        # FULL syncs each commit to disk. Once a message has been acked, the record that it was
        # handled must survive a power cut.
        connection.execute("PRAGMA synchronous = FULL")
        # Plaintext must not remain in free pages after its row is deleted.
        connection.execute("PRAGMA secure_delete = ON")
        # Plaintext must not reach SQLite's temporary files either, which are in another directory.
        connection.execute("PRAGMA temp_store = MEMORY")
    except BaseException:
        connection.close()
        raise
    return connection


def _prepare(path: Path, connection: sqlite3.Connection, page_size: int) -> None:
    """Set the file's permissions, its page size and its journal mode."""
    system.make_private(path, disk.PRIVATE)
    connection.execute(f"PRAGMA page_size = {page_size}")
    sqlite_wal.use_wal(path, connection)
    system.make_log_private(path)


def _is_orms_file(connection: sqlite3.Connection) -> bool:
    """Return whether a service uses the file, and has left it without WAL, as it does for an ORM.

    A worker creates the service's own tables. A process that only sends leaves a mark instead.
    """
    if sqlite_wal.is_in_wal(connection):
        return False
    tables = {name for (name,) in connection.execute("SELECT name FROM sqlite_master")}
    if "ciphermq_service_schema" in tables:
        return True
    marked = "SELECT 1 FROM ciphermq_outbox_source WHERE source = ?"
    return "ciphermq_outbox_source" in tables and bool(
        connection.execute(marked, (_SERVICE_MARK,)).fetchall()
    )


def path_of(connection: sqlite3.Connection) -> Path | None:
    """Return the main database's file, or None if the database is in memory."""
    cursor = connection.execute("PRAGMA database_list")
    cursor.row_factory = None  # the application's connection may have one
    for _, name, file in cursor.fetchall():
        if name == "main" and file:
            return Path(file)
    return None
