"""Ends the queries that the application leaves unfinished on a service's own SQLite connection.

A cursor with unread rows outlives its transaction, for example in an exception's traceback. With
WAL, it ties its connection to an old snapshot, so that the next handler's call fails with "database
is locked". Without WAL, it keeps all writers out. An open blob does the same.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final
from weakref import WeakSet

from ciphermq.database import failures

_OPENING_METHODS: Final = ("blobopen", "cursor", "execute")


class OwnCursors:
    """A context manager around each of the application's uses of one connection.

    `sqlite3` can't list a connection's cursors. So during the block, the connection's methods that
    open a cursor or a blob are replaced by functions that note the result.
    """

    def __init__(self, db: sqlite3.Connection) -> None:
        # A monitoring agent may wrap the connection in a proxy, whose methods we can't replace. The
        # proxy passes each call to the real connection, so we replace that connection's methods.
        self._db = db = failures.unwrapped(db)
        self._opened: WeakSet[sqlite3.Cursor | sqlite3.Blob] = WeakSet()
        """Also has the cursors of earlier blocks, because the application may use those again."""
        self._methods = {name: self._noting(getattr(db, name)) for name in _OPENING_METHODS}

    def _noting(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def open_and_note(*args: Any, **kwargs: Any) -> Any:
            opened = method(*args, **kwargs)
            self._opened.add(opened)
            return opened

        return open_and_note

    def __enter__(self) -> None:
        vars(self._db).update(self._methods)

    def __exit__(self, *_: object) -> None:
        for name in self._methods:
            delattr(self._db, name)
        for opened in list(self._opened):
            if isinstance(opened, sqlite3.Blob) or _may_have_rows(opened):
                self._opened.discard(opened)
                with suppress(sqlite3.Error):  # the commit reports an unusable database
                    opened.close()


def _may_have_rows(cursor: sqlite3.Cursor) -> bool:
    try:
        for _ in cursor:
            return True
    except Exception:  # noqa: BLE001 - a converter or a row factory may raise anything
        return True
    return False
