"""`Service(remember=…)` bounds the Inbox, and no forgotten message has its effect again."""

from __future__ import annotations

import asyncio
import re
import sqlite3
import time
from contextlib import AsyncExitStack, closing
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from ciphermq import Outbox, Receipts, Service
from ciphermq._common.limits import DAY
from ciphermq.client.inbox import postgres_tables, sqlite_tables
from ciphermq.errors import UsageError
from ciphermq.service import pruning
from ciphermq.testing import InlineBroker
from service.helpers.handler_stacks import Stack
from service.helpers.service_processes import started
from support.queues.services import dead_letters
from support.sql.pruning import prune_in_the_past
from support.user.printed_commands import paste, printed
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

OLD = 3
KEEPING = Receipts(keep_payloads=True)
REPLICA = """
import ciphermq
service = ciphermq.Service("billing", database={!r})
print(ciphermq.__file__, flush=True)

@service.handler(senders="shop")
def handle(word: str, db):
    db.execute(f"INSERT INTO effects VALUES ('{{word}}')")
"""


class Rig:
    """A shop that keeps its payloads, and billing's database."""

    def __init__(self, stack, where, broker, directory):
        self.stack = stack
        self.where = where
        self.broker = broker
        self.shop_file = directory / "shop.db"
        self.shop = Service("shop", database="unused.db", receipts=KEEPING)
        broker.run(self.shop, database=self.shop_file)
        (self.rows if stack.is_sqlite else where.execute)("CREATE TABLE effects (word text)")

    def rows(self, query):
        if not self.stack.is_sqlite:
            return [row[0] for row in self.where.rows(query)]
        with closing(sqlite3.connect(self.where, timeout=TIMEOUT)) as db:
            return [row[0] for row in db.execute(query)]

    def effects(self):
        return sorted(self.rows("SELECT word FROM effects"))

    def old_entries(self):
        yesterday = int((time.time() - DAY) * 1000).to_bytes(6, "big")
        return sum(it < yesterday for it in self.rows("SELECT batch_id FROM ciphermq_inbox_done"))

    def send(self, word, days_ago=0):
        def clock():
            return time.time() - days_ago * DAY

        with self.outbox(clock=clock) as outbox:
            return outbox.add(word, to="billing")

    def outbox(self, **options):
        identity = self.broker.identity("shop")
        return Outbox(self.shop_file, identity=identity, receipts=KEEPING, **options)

    async def billing(self, **options):
        identity = self.broker.identity("billing")
        service = Service("billing", database="unused.db", identity=identity, **options)

        @service.handler(senders="shop", batch=4)
        @self.stack.handler
        async def handle(word, db, message):
            await self.stack.execute(db, f"INSERT INTO effects VALUES ('{word}')")

        exits = AsyncExitStack()
        database = await self.stack.database(self.where, exits)
        await exits.enter_async_context(service.lifespan(database=database))
        return exits

    async def until_done(self, *ids):
        await until_async(lambda: all(self.shop.state(each).status == "done" for each in ids))

    async def fill(self):
        self.old = [self.send("old", days_ago=3) for _ in range(OLD)]
        await self.until_done(*self.old)
        self.new = self.send("new")
        await self.until_done(self.new)
        where = getattr(self.where, "url", self.where)
        await asyncio.to_thread(prune_in_the_past, where, days=2.5)

    async def check_that_copies_are_refused(self):
        """The relay seals each message again, in a new batch. A first delivery is as old."""
        with self.outbox() as outbox:
            since = datetime.now(UTC) - timedelta(days=5)
            assert outbox.resend(to="billing", since=since).messages == OLD + 1
        await self.until_done(self.new)
        refused = [*self.old, self.send("late", days_ago=4)]
        await self.until_done(self.send("last"))
        letters = []
        async with asyncio.timeout(TIMEOUT):
            while len(letters) < len(refused):
                letters += await asyncio.to_thread(dead_letters, self.broker)
        assert {reason for reason, _ in letters} == {"batch-too-old"}
        assert self.effects() == ["last", "new", *["old"] * OLD]
        with self.outbox() as outbox:
            assert outbox.cancel(*refused) == len(refused)  # none has got a receipt


@pytest.fixture
def rig(request, file, monkeypatch):
    for name in ("STORE_PRUNE", "_RETRY", "_PAUSE"):
        monkeypatch.setattr(pruning, name, 0.05)
    monkeypatch.setattr(postgres_tables, "PRUNED_TOGETHER", 2)
    monkeypatch.setattr(sqlite_tables, "_TOGETHER", 2)
    where = file if "sqlite" in request.param else request.getfixturevalue("database")
    return Rig(Stack(request.param), where, request.getfixturevalue("broker"), file.parent)


def on(*stacks):
    return pytest.mark.parametrize("rig", stacks, indirect=True)


@pytest.mark.long
@on("sqlite", "session sqlite", "url pgbouncer", "pool asyncpg async")
async def test_a_running_replica_without_remember_refuses_what_another_has_pruned(rig, caplog):
    async with await rig.billing():
        await rig.fill()
        assert rig.old_entries() == OLD
        async with await rig.billing(remember=timedelta(days=2)):
            await until_async(lambda: not rig.old_entries())
        await rig.check_that_copies_are_refused()
    advice = [text for it in caplog.records if "outbox cancel" in (text := str(vars(it)))]
    assert all(each in str(advice) for each in rig.old)


@pytest.mark.long
@on("sqlite", "url")
async def test_a_released_replica_refuses_what_was_pruned(
    rig, previous_release, tmp_path, monkeypatch
):
    monkeypatch.setenv("PYTHONPATH", str(previous_release))
    module = REPLICA.format(str(getattr(rig.where, "url", rig.where)))
    with started(rig.broker, tmp_path, module) as replica:
        replica.wait_for(str(previous_release))
        await rig.fill()
        async with await rig.billing(remember=DAY):
            await until_async(lambda: not rig.old_entries())
        await rig.check_that_copies_are_refused()


@pytest.mark.long
@on("url")
async def test_pruning_waits_for_an_old_snapshot_and_outlasts_a_failure(rig, caplog):
    async with await rig.billing():
        await rig.fill()
    rig.where.execute(
        "ALTER TABLE ciphermq_inbox_forgotten ADD CONSTRAINT fails CHECK (before_ms = 0)"
    )
    async with await rig.billing(remember=DAY):
        await until_async(lambda: "can't prune" in caplog.text)
        with psycopg.connect(rig.where.url) as dump:
            dump.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            rig.where.execute("ALTER TABLE ciphermq_inbox_forgotten DROP CONSTRAINT fails")
            decided = "SELECT 1 FROM ciphermq_inbox_forgotten WHERE before_ms > 0"
            await until_async(lambda: rig.rows(decided))
            await rig.until_done(rig.send("meanwhile"))
            assert rig.old_entries() == OLD
        await until_async(lambda: not rig.old_entries())


@pytest.mark.parametrize("remember", [0, 30, -1, float("nan"), True, "soon"])
def test_a_wrong_remember_is_refused_at_once(remember):
    with pytest.raises(UsageError, match="remember"):
        Service("billing", database="unused.db", remember=remember)


@pytest.mark.parametrize("statistics", ["", "ANALYZE"])
def test_a_step_reads_no_more_rows_than_it_deletes(database, statistics):
    database.execute(postgres_tables.TABLES.sql())
    database.execute(
        "INSERT INTO ciphermq_inbox_done SELECT int8send(n), 'shop', 'billing', 0, ''"
        f" FROM generate_series(20000, 1, -1) AS n; {statistics}"
    )
    with psycopg.connect(database.url, cursor_factory=psycopg.RawCursor) as db:
        explain = f"EXPLAIN (ANALYZE, COSTS off) {postgres_tables._FORGET}"
        plan = str(db.execute(explain, [(10_000).to_bytes(8, "big"), 0, 100]).fetchall())
    assert max(map(int, re.findall(r"(?:rows=|Filter: )(\d+)", plan))) == 100, plan


@pytest.mark.parametrize("argument", ["delay", "at"])
def test_a_job_that_would_be_too_old_when_due_is_refused_by_send(argument, tmp_path):
    def after(days):
        wait = timedelta(days=days)
        return {argument: wait if argument == "delay" else datetime.now(UTC) + wait}

    service = Service("billing", database=tmp_path / "billing.db", remember=7 * DAY)
    with InlineBroker() as inline:
        with service.transaction() as db:
            for to in ("billing", ["shop", "billing"]):
                with pytest.raises(UsageError, match="Make `remember` longer"):
                    service.send(db, "too late", to=to, **after(8))
            service.send(db, "in time", to="billing", **after(6))
            service.send(db, "for another", to=iter(["shop"]), **after(8))
        assert [each.text for each in inline.sent(service)] == ["in time", "for another"]


@pytest.mark.long
@on("sqlite", "url")
async def test_a_replica_that_starts_after_an_outage_forgets_nothing_of_the_backlog(
    rig, monkeypatch
):
    prunes = []
    prune = pruning._prune

    async def counted(*arguments):
        await prune(*arguments)
        prunes.append(arguments)

    monkeypatch.setattr(pruning, "_prune", counted)
    async with await rig.billing():
        await rig.until_done(rig.send("quiet", days_ago=1.5), rig.send("new"))
        async with await rig.billing(remember=DAY):
            await until_async(lambda: len(prunes) >= 2)
        assert rig.old_entries() == 1
        await rig.until_done(rig.send("busy", days_ago=2.5))
    assert rig.effects() == ["busy", "new", "quiet"]


@on("sqlite")
async def test_the_logged_command_cancels_only_the_copy_that_is_too_old(rig, caplog, monkeypatch):
    with_space = rig.shop_file.with_name("the shop.db")
    with_space.symlink_to(rig.shop_file)
    monkeypatch.setenv("DATABASE_URL", str(with_space))
    rig.broker.identity("mail")
    async with await rig.billing(remember=DAY):
        await rig.fill()
        await until_async(lambda: not rig.old_entries())
        with rig.outbox(clock=lambda: time.time() - 4 * DAY) as outbox:
            late = outbox.add("late", to=["billing", "mail"])
        await until_async(lambda: printed(caplog.text, "outbox cancel"))
    (cancel, *_) = printed(caplog.text, "outbox cancel")
    assert await asyncio.to_thread(paste, cancel) == 0
    assert rig.shop.state(late).owing == ("mail",)
