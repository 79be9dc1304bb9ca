"""Keeps handler calls that share a PostgreSQL transaction from affecting each other.

If a call has changed settings, they are restored before the next call. A call that leaves any other
state behind is the last of its transaction.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from contextvars import Context, copy_context
from typing import Any, Final, NamedTuple, Self

from ciphermq.database import guard_hooks
from ciphermq.database.operations import Operation, Sql
from ciphermq.service.borrowed import BorrowedConnection
from ciphermq.service.database import HAS_HOOKS, CannotShare, SharedTransaction
from ciphermq.service.postgres.setting_changes import UNKNOWN, SettingChanges

_MOST_NAMES: Final = 64
"""The most PostgreSQL settings that are restored between calls. We learn their names from the
handlers' SQL, where text in a literal can look like a setting. So the list needs a limit.
"""

_UNKNOWN_STATE: Final = (
    "each call may leave state that can't be restored: by DDL, DO, COPY or SET CONSTRAINTS, or by "
    "a setting whose name is a parameter, as with SQLAlchemy's `func.set_config`. Write that name "
    "into the SQL: text(\"SELECT set_config('app.tenant', :value, true)\")"
)

# The queries below look only at objects with an oid of 16384 or more, because lower oids are built
# into PostgreSQL. An index makes that condition fast.
_DEPENDENCIES: Final = (
    "pg_catalog.pg_depend WHERE refclassid = 'pg_catalog.pg_proc'::regclass AND refobjid >= 16384"
)
_BEGIN: Final = f"""
    SELECT ARRAY(SELECT current_setting(unnest($1::text[]), true)), concat_ws(' ',
        (SELECT sum(xmin::text::bigint) FROM pg_catalog.pg_proc WHERE oid >= 16384),
        (SELECT sum(xmin::text::bigint) FROM {_DEPENDENCIES})),
        (SELECT count(*) FROM pg_catalog.pg_depend WHERE refobjid = pg_catalog.pg_my_temp_schema()
            AND refclassid = 'pg_catalog.pg_namespace'::regclass)
"""  # noqa: S608 - constants
"""Selects three things at the start of a shared transaction: the current values of the given
settings, a checksum that changes when a database function or its dependants change, and the number
of the session's temporary objects.
"""
_FUNCTIONS: Final = f"""
    SELECT proname::text, CASE WHEN prosrc = '' THEN pg_get_functiondef(oid)
        WHEN prolang IN (SELECT oid FROM pg_catalog.pg_language
            WHERE lanname IN ('sql', 'plpgsql', 'c', 'internal')) THEN prosrc ELSE 'RESET ALL' END,
        oid IN (SELECT refobjid FROM {_DEPENDENCIES})
    FROM pg_catalog.pg_proc WHERE oid >= 16384
"""  # noqa: S608 - constants
"""Selects the name and source of each of the application's database functions, and whether other
objects depend on it. A function in a language that we can't analyse gets the source ``RESET ALL``,
so that it counts as changing every setting.
"""
_DEFERRED: Final = "SELECT 1 FROM pg_catalog.pg_trigger WHERE tgdeferrable AND tgfoid >= 16384"
_RESTORE: Final = """
    SELECT pg_catalog.set_config(name, value, true)
    FROM unnest($1::text[], $2::text[]) AS s (name, value)
    WHERE pg_catalog.current_setting(name, true) IS DISTINCT FROM value
"""


class _StateAtBegin(NamedTuple):
    """The result of `_BEGIN`."""

    values: list[str | None]
    checksum: str
    temporary_objects: int

    @classmethod
    def from_row(cls, row: tuple[Any, ...]) -> Self:
        return cls(*row)


class _FunctionAnalysis(NamedTuple):
    """What the database's functions and triggers can do to a shared transaction."""

    checksum: str
    """The checksum of the functions that were analysed."""
    changes: SettingChanges
    has_deferrable_triggers: bool


def _read_functions() -> Operation[list[tuple[str, str, bool]]]:
    rows = yield Sql(_FUNCTIONS)
    return [(name, source, has_dependants) for name, source, has_dependants in rows]


class KnownSettings:
    """What one service has learnt about which PostgreSQL settings its handlers change. Threads
    share this object without a lock, so its values are replaced and never changed in place.
    """

    def __init__(self) -> None:
        self.names: tuple[str, ...] = ("role", "search_path")
        self.analysis = _FunctionAnalysis("", SettingChanges(), has_deferrable_triggers=False)
        """The latest analysis, which is repeated when the functions' checksum changes."""


class PostgresSharedTransaction(SharedTransaction):
    """A PostgreSQL transaction in which a handler is called for several messages. It is already
    open on the connection of `borrowed`.
    """

    def __init__(
        self,
        borrowed: BorrowedConnection,
        known: KnownSettings,
        enclosing: Callable[[BorrowedConnection], AbstractContextManager[None]],
    ) -> None:
        super().__init__()
        self._borrowed = borrowed
        self._known = known
        self._enclosing = enclosing
        self._values: dict[str, str | None] = {}
        self._changed: set[str] = set()
        self._savepoints = 0
        self._parts: list[BorrowedConnection] = []
        """The `BorrowedConnection` of each finished call, which holds that call's commit hooks."""
        self._context_of_hooks = Context()

    def begin(self) -> Operation[None]:
        """Record the current values of the settings, so that they can be restored after each call.
        Raises `CannotShare` if calls can't be kept apart on this connection.
        """
        names, analysis = self._known.names, self._known.analysis
        (row,) = yield Sql(_BEGIN, list(names))
        state = _StateAtBegin.from_row(row)
        # A temporary table can be declared to lose its rows at each commit. With only one commit
        # for several calls, those calls would see each other's rows in it. PostgreSQL's catalog
        # doesn't show which tables are declared that way, so any temporary table prevents sharing.
        if state.temporary_objects:
            raise CannotShare("the connection has temporary tables, which the calls would share")
        if state.checksum != analysis.checksum:
            changes = SettingChanges((yield from _read_functions()))
            analysis = _FunctionAnalysis(state.checksum, changes, bool((yield Sql(_DEFERRED))))
            self._known.analysis = analysis
        self._changes = analysis.changes
        self._has_deferred = analysis.has_deferrable_triggers
        self._values = dict(zip(names, state.values, strict=True))
        if opaque := self._changes.opaque:
            raise CannotShare(
                f"any statement may call {opaque}, whose changes of settings are unknown"
            )
        if not guard_hooks.observe(self._borrowed.raw(), self._note):
            raise CannotShare("the driver hides changes of settings: use psycopg 3 or asyncpg")

    @contextmanager
    def call(self) -> Iterator[Any]:
        with self._borrowed.part() as part, self._enclosing(part), part.working() as db:
            yield db
        if self._needs_restoring(part):
            part.perform(self._restore())

    @asynccontextmanager
    async def call_async(self) -> AsyncIterator[Any]:
        with self._borrowed.part() as part, self._enclosing(part):
            async with part.working_async() as db:
                yield db
        if self._needs_restoring(part):
            await part.perform_async(self._restore())

    def committed_parts(self) -> list[BorrowedConnection]:
        """Return each call's `BorrowedConnection`, so that the caller can run its commit hooks.
        This also restores the context variables of the call that has added the hooks.
        """
        for variable, value in self._context_of_hooks.items():
            variable.set(value)
        return self._parts

    def _note(self, statement: str) -> None:
        settings, savepoints = self._changes.of(statement)
        self._changed |= settings
        self._savepoints += savepoints

    def _needs_restoring(self, ended: BorrowedConnection) -> bool:
        self._parts.append(ended)
        self.count += 1
        # The next call could roll back to an open savepoint, and so undo this call's writes.
        if self._savepoints:
            self.ends_because = "each call leaves a savepoint open"
        # Commit hooks may read thread-local state that the next call would change. So a call that
        # has hooks is the last of its transaction.
        if ended.has_hooks():
            self.ends_because = HAS_HOOKS
            self._context_of_hooks = copy_context()
        return bool(self._changed)

    def _restore(self) -> Operation[None]:
        if self._has_deferred:
            raise CannotShare("a deferred trigger would not see the settings of its own call")
        if new := self._changed - self._values.keys():
            self.ends_because = _UNKNOWN_STATE if UNKNOWN in new else "each call sets a new setting"
            names = self._known.names
            self._known.names = (*names, *sorted(new - {UNKNOWN, *names}))[:_MOST_NAMES]
        yield Sql(_RESTORE, list(self._values), list(self._values.values()))
        self._changed.clear()
