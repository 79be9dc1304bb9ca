"""Lets `Service.transaction` wait for long reads, in a handler with `transaction=False`.

Without WAL, a commit fails behind a long read. Such a handler can't be rolled back and repeated for
free, because its other effects would happen again. So its transaction waits before it begins.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from ciphermq.client.receiving.calls.call import HandlerCall
from ciphermq.database.sqlite import sqlite_locks, sqlite_wal
from ciphermq.service.orm.sqlite_cursors import read_ahead_beside

_call: ContextVar[HandlerCall | None] = ContextVar("ciphermq_claimed_call", default=None)


@contextmanager
def waiting_for_readers(call: HandlerCall) -> Iterator[None]:
    """Enable `wait_in_handler` for the handler that runs in the block."""
    token = _call.set(call)
    try:
        yield
    finally:
        _call.reset(token)


def wait_in_handler(raw: sqlite3.Connection) -> None:
    """Wait until no reader would hold up a commit on `raw`. No lock is kept.

    The wait doesn't count towards the call's timeout. But the reader may be the handler itself, on
    a connection that we don't know. So the wait lasts no longer than one such timeout.
    """
    call = _call.get()
    if call is None or raw.in_transaction or _is_in_event_loop():
        return
    with suppress(sqlite3.Error):  # the transaction itself reports a locked or unusable database
        if sqlite_wal.is_in_wal(raw):
            return
        read_ahead_beside(raw)
        with call.deadline.paused():
            sqlite_locks.keep_trying(raw, "BEGIN EXCLUSIVE", call.handler_timeout)
            raw.execute("ROLLBACK")


def _is_in_event_loop() -> bool:
    """Return whether a wait in this thread would stop an event loop, and so the whole service."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
