"""An Inbox's connection to SQLite, on which "done" survives a power cut."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from ciphermq._common import system
from ciphermq.client.sqlite import SqliteStore

_FULL: Final = 2
"""The least ``PRAGMA synchronous`` that syncs each commit in WAL mode, as our own files have it."""
_EXTRA: Final = 3
"""An application's file may have a rollback journal, whose deletion only this level syncs."""


class DurableStore(SqliteStore):
    """Syncs its commits whatever the connection's setting, since an ack follows each of them."""

    check_file: Callable[[], None] | None = None
    """Raises an error if the connection's file is no longer the database. It is called at both
    ends of a transaction, and before a duplicate is acked."""

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """See `SqliteStore.transaction`. The application's own transactions keep its setting."""
        self._check_file()
        ((level,),) = self.ask("PRAGMA synchronous")
        needed = _FULL if self._owned else _EXTRA
        is_raised = level < needed and not self.connection.in_transaction
        if is_raised:
            self.run(f"PRAGMA synchronous = {needed}")
        try:
            with super().transaction() as connection:
                yield connection
                self._check_file()
        finally:
            if is_raised:
                with suppress(sqlite3.Error):  # the block has closed the connection
                    self.connection.execute(f"PRAGMA synchronous = {level}")

    def _check_file(self) -> None:
        if self.check_file is not None:
            self.check_file()

    def sync_log(self) -> None:
        """Make the commits that are visible now durable, before a duplicate is acked.

        Their process may have been killed between its write and its sync. This takes no lock, so
        it works beside another process's transaction. SQLite has no locks on the log's file, which
        closing it would drop.
        """
        self._check_file()
        if self.path is None:
            return
        with self._explained("the inbox can't be written"), suppress(FileNotFoundError):
            descriptor = os.open(f"{self.path}-wal", os.O_RDONLY | os.O_CLOEXEC)
            try:
                system.sync_data(descriptor)
            finally:
                os.close(descriptor)
