"""A service plans the SQL that raises PostgreSQL's time limits only where a limit is on."""

from __future__ import annotations

import psycopg

from ciphermq.service.postgres.time_limits import TimeLimits

IDLE = "idle_in_transaction_session_timeout"


def test_only_the_first_transaction_after_a_limit_is_switched_on_needs_a_further_statement(
    database,
):
    limits = TimeLimits()

    def transaction(db):
        """Return whether the entry's statement could raise the limits, the number of further
        statements, and the limit in the transaction."""
        with db.transaction():
            columns = limits.columns(60)
            last_value = db.execute(f"SELECT {columns}").fetchone()[-1]
            further = [db.execute(sql.text) for sql in limits.check(columns, last_value, 60)]
            return "set_config" in columns, len(further), db.execute(f"SHOW {IDLE}").fetchone()[0]

    with psycopg.connect(database.url, autocommit=True) as db:
        assert [transaction(db), transaction(db)] == [(True, 0, "0"), (False, 0, "0")]
        db.execute(f"SET {IDLE} = '30s'")
        assert [transaction(db), transaction(db)] == [(False, 1, "61s"), (True, 0, "61s")]
        limits = TimeLimits()
        assert [transaction(db), transaction(db)] == [(True, 0, "61s")] * 2
