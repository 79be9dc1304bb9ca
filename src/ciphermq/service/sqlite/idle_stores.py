"""Keeps a worker's connections for claims and attempts open from one transaction to the next.

A new connection must read the whole schema, which costs more than one of these transactions. An
idle connection holds no lock that a reader or a writer would wait for.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from ciphermq._common.process.process_mark import PerProcess
from ciphermq.database.sqlite.store import SqliteStore

_MOST_IDLE: Final = 4
"""How many idle connections are kept. That is enough for the default `concurrency`."""


class IdleStores[S: SqliteStore]:
    """Lends connections of one kind to one thread at a time. Outside `keeping`, each connection is
    closed after its use.
    """

    def __init__(self, connect: Callable[[], S], check_file: Callable[[], None]) -> None:
        """`check_file` raises an error if the database's file has been replaced."""
        self._connect = connect
        self._check_file = check_file
        self._state: PerProcess[_State[S]] = PerProcess(_State)

    @contextmanager
    def keeping(self) -> Iterator[None]:
        """Keep idle connections open during the block. Several such blocks may overlap."""
        state = self._state.get()
        with state.lock:
            state.keepers += 1
        try:
            yield
        finally:
            with state.lock:
                state.keepers -= 1
                while state.idle and not state.keepers:
                    state.idle.pop().close()

    @contextmanager
    def borrow(self) -> Iterator[S]:
        """Yield a connection. It is not used again if the block raises an error."""
        # A new connection to a missing file would create an empty one, and an idle connection would
        # write to a file that has lost its name.
        self._check_file()
        state = self._state.get()
        with state.lock:
            idle = state.idle.pop() if state.idle else None
        store = self._connect() if idle is None else idle
        is_kept = False
        try:
            yield store
            with state.lock:
                is_kept = state.keepers > 0 and len(state.idle) < _MOST_IDLE
                if is_kept:
                    state.idle.append(store)
        finally:
            if not is_kept:
                store.close()


class _State[S: SqliteStore]:
    """The idle connections of one process, and the number of open `keeping` blocks."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.idle: list[S] = []
        self.keepers = 0
