"""What PostgreSQL shows of a relay that sleeps."""

from __future__ import annotations

from support.sql.databases import Database


def sleepers(database: Database) -> list[int]:
    """The sessions that hold an Outbox's lock exclusively, and have had their last look."""
    rows = database.rows(
        "SELECT pid FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE locktype = 'advisory'"
        " AND mode = 'ExclusiveLock' AND datname = current_database() AND state = 'idle'"
        " AND query !~ 'advisory'"
    )
    return [pid for (pid,) in rows]
