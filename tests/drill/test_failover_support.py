"""The helpers for failovers lose what they should, or the tests that use them prove nothing."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from support.sql.failover import Server, replicated
from support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.extended]

NUMBERS = "SELECT n FROM numbers ORDER BY n"


def insert(url, number, synchronous_commit="on"):
    options = f"-c synchronous_commit={synchronous_commit}"
    with psycopg.connect(
        url, autocommit=True, options=options, target_session_attrs="read-write"
    ) as connection:
        connection.execute("INSERT INTO numbers VALUES (%s)", [number])


def test_a_crash_loses_unflushed_commits_and_a_restore_all_after_its_backup():
    with Server() as server:
        server.sql("CREATE TABLE numbers (n integer)")
        base_backup = server.base_backup()
        server.stop_flushing()
        for number, setting in enumerate(["off", "on", "off"]):
            insert(server.url(), number, setting)
        assert server.sql(NUMBERS) == [(0,), (1,), (2,)]
        server.crash()
        server.start()
        assert server.sql(NUMBERS) == [(0,), (1,)]

        dump = server.dump()
        insert(server.url(), 3)
        server.restore_dump(dump)
        assert server.sql(NUMBERS) == [(0,), (1,)]
        server.restore_base_backup(base_backup)
        assert server.sql(NUMBERS) == []


def test_only_a_commit_that_the_standby_has_not_confirmed_is_lost():
    with replicated(synchronous=True) as pair, ThreadPoolExecutor(1) as thread:
        pair.sql("CREATE TABLE numbers (n integer)")
        for number, keep_connections in enumerate([True, False]):
            insert(pair.url(), number)
            pair.switch_over(keep_connections=keep_connections)
            pair.rebuild_standby()

        pair.cut_off()
        waiting = thread.submit(insert, pair.url(), 2)
        until(pair.waiting_commits, "a commit that waits")
        pair.reconnect()
        waiting.result()

        pair.cut_off()
        waiting = thread.submit(insert, pair.url(), 3)
        until(pair.waiting_commits, "a commit that waits")
        pair.sql(f"SELECT pg_cancel_backend({pair.waiting_commits()[0]})")
        waiting.result()
        assert (3,) in pair.sql(NUMBERS)
        pair.fail_over()
        insert(pair.url(), 4)
        assert pair.sql(NUMBERS) == [(0,), (1,), (2,), (4,)]
