"""Delayed messages that wait cost a relay no reads, hold up no other route, and are not lost."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq import Inbox, Receipts
from ciphermq._common.clock import now_ms
from ciphermq.client.outbox import capacity, marks
from ciphermq.client.outbox.base import store_of
from ciphermq.client.outbox.relay import overdue
from ciphermq.client.outbox.relay.relay_operations import OutboxTables
from ciphermq.client.outbox.relay.sealed_batches import BatchToStore
from ciphermq.client.outbox.resending import Evidence
from ciphermq.client.sending.sealing import Route
from ciphermq.database.operations import Sql
from ciphermq.service.setup_warnings import _silent_peers
from support.sql.outboxes import Worker, make_outbox
from support.waiting import until_async

pytestmark = pytest.mark.extended

__all__ = ["make_outbox"]

REMINDERS = 4000
MOST_ROWS = 200
MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
POLICY = Receipts(resend_after=60, max_attempts=None)

ROWS_READ = """
    SELECT sum(pg_stat_get_xact_tuples_returned(oid))::bigint FROM pg_class
    WHERE relname LIKE 'ciphermq_outbox_waiting%' AND relkind IN ('r', 'i')
"""


def add_reminders(stored, *, parked):
    """Copy the Outbox's only row, as messages that were sent or parked, and are due in a month."""
    due_ms = now_ms() + 30 * DAY
    sent_ms, again_ms = (-due_ms, 1) if parked else (due_ms, due_ms + MINUTE)
    unique = "randomblob(16)" if isinstance(stored.where, Path) else "int8send(n) || int8send(n)"
    stored.sql(
        "WITH RECURSIVE numbers (n) AS (SELECT CAST(1 AS bigint) UNION ALL"
        f" SELECT n + 1 FROM numbers WHERE n < {REMINDERS})"
        " INSERT INTO @waiting (route, count, expires_ms, due_ms, body, id, data_key, receipts,"
        " unsettled, attempts, sent_ms, again_ms)"
        f" SELECT route, 1, 0, {due_ms}, body, {unique}, data_key, 1, unsettled, {int(not parked)},"
        f" {sent_ms}, {again_ms} FROM @waiting, numbers"
    )
    if not isinstance(stored.where, Path):
        stored.sql("ANALYZE @waiting")


class Reads:
    """Measures how many waiting rows each operation on a relay's database reads."""

    def __init__(self, database, monkeypatch):
        self.most = self.operations = 0
        self.worst = ""
        self._database = database
        for name in ("read", "write"):
            perform = getattr(database, name)
            monkeypatch.setattr(database, name, lambda it, run=perform: run(self._counted(it)))

    def _counted(self, operation):
        name = getattr(operation, "__qualname__", "")
        if hasattr(self._database, "_store"):
            # SQLite counts no rows. Stepping over a row takes at least five of its instructions.
            steps = []
            connection = self._database._store._connection
            connection.set_progress_handler(lambda: steps.append(1), 50)
            result = yield from operation
            connection.set_progress_handler(None, 0)
            rows = 5 * len(steps)
        else:
            yield Sql("SET LOCAL jit = off")  # a write, so that the counts are of one transaction
            ((before,),) = yield Sql(ROWS_READ)
            result = yield from operation
            ((after,),) = yield Sql(ROWS_READ)
            rows = after - before
        self.operations += 1
        self.most, self.worst = max((self.most, self.worst), (rows, name))
        return result


@pytest.mark.long
@pytest.mark.parametrize("parked", [False, True])
async def test_a_relay_reads_no_reminders_while_idle_or_for_a_live_message(
    parked, make_outbox, alice, bob, tmp_path, monkeypatch
):
    stored = make_outbox(alice.identity, receipts=Receipts(resend_after=0.2, max_attempts=None))
    stored.add(b"first", delay=3600)
    add_reminders(stored, parked=parked)
    with Inbox(tmp_path / "inbox.db") as inbox:
        async with Worker(bob, inbox), alice.relay(stored.outbox) as relay:
            await until_async(lambda: relay.confirmed and relay._active._times_checked)
            # A receipt that is late on a loaded machine would cause a probe, which may read all.
            monkeypatch.setattr(overdue, "backoff_ms", lambda *_: HOUR)
            reads = Reads(relay._database, monkeypatch)
            for _ in range(2):
                live = stored.add(b"live")
                await until_async(lambda it=live: stored.outbox.state(it).status == "done")
                tracker, route = relay._active.tracker, Route(["bob"], "", "")
                await until_async(
                    lambda it=tracker, to=route: it._schedule.evidence(to, it._loop.time()).silent
                )
                enough = reads.operations + 12
                await until_async(lambda enough=enough: reads.operations > enough)
            assert reads.most < MOST_ROWS, reads.worst
    assert relay.confirmed < 100


@pytest.fixture
def relayed(make_outbox, deployment):
    stored = make_outbox(receipts=POLICY)
    database = store_of(stored.outbox).relay_database(standby=False)
    database.open()
    tables = OutboxTables(database, deployment.load("alice"), POLICY, encrypted=True)
    yield stored, tables
    tables.close()


@pytest.mark.parametrize("parked", [False, True])
@pytest.mark.parametrize("waits_for", ["the end of its pause", "the next probe"])
def test_an_unanswered_message_behind_reminders_causes_no_repeated_search(
    waits_for, parked, relayed, monkeypatch
):
    stored, tables = relayed
    stored.add(b"copied")
    add_reminders(stored, parked=parked)
    stored.sql("DELETE FROM @waiting WHERE due_ms = 0")
    stored.add(b"unanswered", key="a")
    tables.begin()
    tables.waiting({}, 8, 8)  # releases the row
    now = now_ms()
    attempts, again_ms = (1, now + HOUR) if "pause" in waits_for else (4, now + 3 * MINUTE)
    sent = "UPDATE @waiting SET attempts = ?, sent_ms = ?, again_ms = ? WHERE due_ms = 0"
    stored.sql(sent, attempts, now - 5 * MINUTE, again_ms)
    ((route,),) = stored.sql("SELECT DISTINCT route FROM @waiting")
    tables.database.write(marks.store(marks.RESEND_AFTER, MINUTE))  # as the first notice does
    probes, database = {}, tables.database

    def search(at_ms):
        silent = {route: Evidence(0, True)}
        return database.read(overdue.routes_to_review(silent, at_ms, POLICY, probes=probes))

    assert not search(now)
    reads = Reads(database, monkeypatch)
    assert not search(now)
    assert bool(database.read(_silent_peers(60))) == ("probe" in waits_for)
    assert not database.read(overdue.further_probes([route], POLICY, now))
    assert reads.most < MOST_ROWS, reads.worst
    assert search(again_ms) == [route]
    database.write(overdue.review(route, Evidence(0, True), POLICY, again_ms))
    assert stored.sql("SELECT due_ms FROM @waiting WHERE again_ms = 0") == [(0,)]


def test_a_sender_counts_its_reminders_seldom(relayed):
    stored, _ = relayed
    stored.add(b"copied")
    add_reminders(stored, parked=False)
    ((number,),) = stored.sql("SELECT DISTINCT route FROM @waiting")
    limit, route, now = capacity.OutboxCapacity(), Route(["bob"], "", ""), now_ms()
    store_of(stored.outbox).read(limit.check(number, route, 10**6, now))
    assert not list(limit.check(number, route, 10**6, now + MINUTE))
    assert isinstance(next(limit.check(number, route, 10**6, now + HOUR)), Sql)


@pytest.mark.parametrize("imports", [1, 3, 11])
def test_routes_take_turns_in_a_commit(imports, relayed):
    stored, tables = relayed
    for number in range(imports):
        for hours in range(1, 25 if imports == 1 else 8):  # each needs a batch of its own
            stored.add(b"reminder", queue=f"import-{number}", delay=9 * 3600 * hours)
    stored.add(b"live", queue="live")
    tables.begin()
    queues = set()
    for _ in range(imports // 8 + 1):
        waiting = tables.waiting({}, 8, 8)
        assert len(waiting) > 4
        queues |= {tables.routes[each.route].routing_key for each in waiting}
        tables.move(sealed=[BatchToStore(it, b"x", (0,), 0, None) for it in waiting])
    assert len(queues) == imports + 1


async def test_a_lost_reminder_is_resent_while_other_reminders_keep_arriving(
    make_outbox, alice, bob, tmp_path, monkeypatch
):
    # All reminders are sealed before the lost one is due, and their receipts prevent any probe.
    monkeypatch.setattr(overdue, "_may_have_probe", lambda *_: "1 = 0")
    stored = make_outbox(alice.identity, receipts=Receipts(resend_after=0.2, max_attempts=None))
    lost, later = stored.add(b"lost", delay=2), stored.add(b"later", delay=3)
    stored.sql(
        "UPDATE @waiting SET attempts = 1, sent_ms = due_ms, again_ms = due_ms + 200"
        " WHERE seq = (SELECT min(seq) FROM @waiting)"
    )
    with Inbox(tmp_path / "inbox.db") as inbox:
        async with Worker(bob, inbox) as worker, alice.relay(stored.outbox):
            await until_async(lambda: len(worker.handled) == 2)
    assert [message_id for message_id, _ in worker.handled] == [later, lost]
