"""Warns about a session whose old snapshot keeps PostgreSQL from vacuuming deleted rows.

Each of the relay's polls then reads all those dead rows. A relay can't skip them by remembering how
far it has read, because a slow transaction can commit a row with a low `seq` at any time.
"""

from __future__ import annotations

import math
from typing import Any, Final, NamedTuple, Self

from ciphermq._common import clock
from ciphermq._common.telemetry import get_logger
from ciphermq.database.connection import OwnConnection
from ciphermq.database.operations import query
from ciphermq.errors import StoreError

OUTBOX_SNAPSHOT_CHECK: Final = 30.0  # limit
"""How often a relay looks for PostgreSQL's oldest snapshot. It warns if it finds the same snapshot
twice.
"""

OUTBOX_DEAD_ROWS: Final = 2000  # limit
"""How many dead rows (deleted, but not yet vacuumed) there must be before a relay warns of the old
snapshot that keeps them. Fewer dead rows hardly slow the relay's polls down.
"""

_OLDEST: Final = """
    WITH sessions AS (
        SELECT *, format('session %s (role %s, application %L)', pid, usename, application_name)
            AS holder
        FROM pg_catalog.pg_stat_activity WHERE usesysid IS NOT NULL AND pid <> pg_backend_pid()
            AND pid NOT IN (SELECT pid FROM pg_catalog.pg_stat_progress_vacuum)
    ), holders (horizon, is_reader, holder) AS (
        SELECT backend_xid, false, holder FROM sessions
        UNION ALL SELECT transaction, false, format('prepared transaction %L', gid)
            FROM pg_catalog.pg_prepared_xacts
        UNION ALL SELECT backend_xmin, true, holder FROM sessions
            WHERE datname = current_database() OR datname IS NULL
        UNION ALL SELECT xmin, true, format('replication slot %L', slot_name)
            FROM pg_catalog.pg_replication_slots
    )
    SELECT horizon::text, holder, pg_stat_get_dead_tuples('ciphermq_outbox_waiting'::regclass)
        + coalesce(pg_stat_get_dead_tuples(to_regclass('ciphermq_inbox_sighting')), 0)
    FROM holders WHERE age(horizon) > 0 AND horizon IS NOT NULL
    ORDER BY age(horizon) DESC, is_reader LIMIT 1
"""
"""Finds who holds the oldest snapshot, using only columns that every role may read.

An open transaction that has written, in any database, makes all later snapshots as old as itself.
So the query names such a writer in preference to the readers that it affects. A session without a
database belongs to a standby with ``hot_standby_feedback``.
"""

_log = get_logger("client")


class _OldestSnapshot(NamedTuple):
    """A row of `_OLDEST`."""

    horizon: str
    """The id of the transaction that identifies the snapshot."""
    holder: str
    dead_rows: int

    @classmethod
    def from_row(cls, row: tuple[Any, ...]) -> Self:
        return cls(*row)


class SnapshotCheck:
    """One relay's periodic check for old snapshots. It warns once about each snapshot."""

    def __init__(self, connection: OwnConnection) -> None:
        self._connection = connection
        self._due = clock.source.monotonic() + OUTBOX_SNAPSHOT_CHECK
        self._seen = ""
        self._reported = ""

    def run_if_due(self) -> None:
        """Look for an old snapshot. This may block, and raises nothing."""
        if clock.source.monotonic() < self._due:
            return
        self._due = clock.source.monotonic() + OUTBOX_SNAPSHOT_CHECK
        try:
            rows = self._connection.read(query(_OLDEST))
        except StoreError as error:
            if not error.temporary:  # an administrator may have revoked access to the system views
                self._due = math.inf
                _log.info("the relay can't look for old snapshots", reason=str(error))
            return
        for oldest in (_OldestSnapshot.from_row(row) for row in rows):
            is_unreported = oldest.horizon == self._seen != self._reported
            if is_unreported and oldest.dead_rows >= OUTBOX_DEAD_ROWS:
                self._reported = oldest.horizon
                _log.warning(
                    "an old snapshot keeps PostgreSQL from vacuuming the outbox, so each message "
                    "takes longer",
                    holder=oldest.holder,
                    dead_rows=oldest.dead_rows,
                    remedy="end that transaction, or wait until it ends",
                )
            self._seen = oldest.horizon
