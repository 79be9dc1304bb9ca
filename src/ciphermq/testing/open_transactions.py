"""Detects open transactions that may have added a message to an Outbox, but not yet committed."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import Final

from ciphermq.database.operations import query
from ciphermq.service.database import ServiceDatabase

_WRITERS: Final = (
    "SELECT 1 FROM pg_locks WHERE relation = 'ciphermq_outbox_waiting'::regclass"
    " AND mode = 'RowExclusiveLock'"
    " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
)
_FILE: Final = "SELECT file FROM pragma_database_list WHERE name = 'main'"


class OpenTransactions:
    """Looks for uncommitted sends in the databases of the services that use one test broker."""

    def __init__(self) -> None:
        self._ended: dict[ServiceDatabase, int] = {}
        """For each SQLite database, how many messages its service had sent when the file was last
        seen without an open write transaction.
        """

    def may_have_message(self, database: ServiceDatabase) -> bool:
        """Return whether an open transaction may have added a message to the Outbox."""
        if not database.is_local:
            return bool(database.read(query(_WRITERS)))
        # SQLite doesn't tell which tables an open write transaction has changed. So we estimate it
        # from the service's count of sends. If the service has sent a message since we last saw the
        # file without a write transaction, we assume that a write transaction that is open now
        # holds that message.
        sends = database._sends  # noqa: SLF001
        if sends != self._ended.get(database, 0):
            if _has_writer(database.read(query(_FILE))[0][0]):
                return True
            self._ended[database] = sends
        return False


def _has_writer(file: str) -> bool:
    with closing(sqlite3.connect(file, timeout=0)) as db:
        try:
            db.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError:
            return True
    return False
