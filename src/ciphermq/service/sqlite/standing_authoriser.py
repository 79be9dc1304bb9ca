"""Keeps one authoriser on a handler's own SQLite connection, so that statements stay compiled.

Whenever an authoriser is set, SQLite compiles each statement of the connection again. So this one
is set once, and asks the guard of the present transaction.

The danger is that SQLite asks an authoriser only when it compiles a statement, and that Python
caches compiled statements by their text. Once a ``COMMIT`` is in that cache, the same text from a
handler would get past the guard. Three rules prevent that:

1. The statements that begin and commit our transaction end in a random comment, so no text of a
   handler matches them.
2. If any other statement for a transaction or a savepoint is compiled between two guards, the next
   guard begins by making SQLite compile everything again. That covers our own ``ROLLBACK``, and an
   application that has retained its `db`.
3. After SQLite's own rollback, only the guard's trace callback stops a cached write. So everything
   is also compiled again when a handler replaces that callback.

An ORM's connection must never get such an authoriser. It returns to the application, whose views
would cache their own ``COMMIT``.
"""

from __future__ import annotations

import secrets
import sqlite3
from collections.abc import Callable
from typing import Any, Final

from ciphermq.database import failures

Authoriser = Callable[..., int]

_OWN_COMMENT: Final = f" -- CipherMQ {secrets.token_hex(4)}"
_CONTROLS: Final = (sqlite3.SQLITE_TRANSACTION, sqlite3.SQLITE_SAVEPOINT)


class StandingAuthoriser:
    """The authoriser of one connection that the service has opened for a handler."""

    def __init__(self, db: sqlite3.Connection) -> None:
        # A monitoring agent may wrap the connection in a proxy, whose methods we can't replace. The
        # proxy passes each call to the real connection, so we replace that connection's methods.
        self._db = db = failures.unwrapped(db)
        self._set_authorizer = db.set_authorizer
        self.set_trace_callback = db.set_trace_callback
        """Sets the guard's trace callback, for which no statement must be compiled again."""
        self._guard: Authoriser | None = None
        self._is_replaced = True
        """Whether the connection has another authoriser than this one, or none."""
        self._may_have_cached_control = False
        self._runs_own_statement = False
        vars(db).update(
            run_control=self._run_control,
            set_authorizer=self._replace,
            set_trace_callback=self._replace_trace,
        )

    def begin(self, authorise: Authoriser) -> None:
        """Pass the connection's statements to a guard's authoriser, until `end` is called."""
        if self._is_replaced or self._may_have_cached_control:
            self._install()
        self._guard = authorise

    def end(self) -> None:
        """Allow all statements again, and remove any authoriser that the handler has set."""
        self._guard = None
        if self._is_replaced:
            self._install()

    def _install(self) -> None:
        """Set this authoriser, which makes SQLite compile every cached statement again."""
        self._set_authorizer(self._authorise)
        self._is_replaced = self._may_have_cached_control = False

    def _authorise(self, action: int, *details: str | None) -> int:
        if self._guard is not None:
            return self._guard(action, *details)
        if action in _CONTROLS and not self._runs_own_statement:
            self._may_have_cached_control = True
        return sqlite3.SQLITE_OK

    def _run_control(self, statement: str) -> None:
        self._runs_own_statement = True
        try:
            self._db.execute(statement + _OWN_COMMENT)
        finally:
            self._runs_own_statement = False

    def _replace(self, authorizer_callback: Any) -> None:
        self._is_replaced = True
        self._set_authorizer(authorizer_callback)

    def _replace_trace(self, trace_callback: Any) -> None:
        self.set_trace_callback(trace_callback)
        if not self._is_replaced:
            self._install()
