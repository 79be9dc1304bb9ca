"""The conformance suite for a handler's transaction: the same handlers on every kind of database.

A message's payload is a list of steps, which its handler performs. Before and after each step, the
handler writes a row and sends a message. There is one check: a message is done, and exactly the
rows and sends that its last call has kept are there; or it is rejected, and none are.
"""

from __future__ import annotations

import asyncio
import json
import sqlite3
import time
from collections import Counter, defaultdict
from contextlib import AsyncExitStack, closing, suppress

import pytest
from hypothesis import given, settings, strategies

from ciphermq import Service
from ciphermq.service.calls import worker
from ciphermq.testing import InlineBroker
from service.helpers.handler_stacks import STACKS, Stack, result_of
from support.suite.soak import sized, soak_only
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

TABLES = (
    "CREATE TABLE effects (what text); CREATE TABLE one (x int UNIQUE); INSERT INTO one VALUES (1)"
)

SQL = (
    "COMMIT",
    "end",
    "ROLLBACK",
    "/* undo; */ abort",
    "ROLLBACK AND CHAIN",
    "COMMIT; BEGIN",
    "ROLLBACK; INSERT INTO effects VALUES ('stray')",
    "CLOSE ALL; COMMIT",
    "BEGIN",
    "INSERT INTO one VALUES (1)",
    "INSERT OR ROLLBACK INTO one VALUES (1)",
)
HARMLESS = ("savepoint", "undone savepoint", "joined", "undone joined", "setting", "quoted commit")
STEPS = (
    *HARMLESS,
    *("commit", "rollback", "close", "raw commit", "raw rollback", "raw close", "joined commit"),
    *(f"sql {each}" for each in SQL),
    *("raw sql COMMIT", "raw sql ROLLBACK"),
)
AS_SAVEPOINTS = ("commit", "rollback", "close", "joined commit")
"""What a session can do without failing."""


class Failure(Exception):
    pass


class Call:
    """One call of the handler. `kept` is what it expects to be committed."""

    def __init__(self, stack, service, db, message, name, attempt):
        self.stack, self.service, self.db, self.message = stack, service, db, message
        self.name, self.attempt = name, attempt
        self.kept, self.saved, self.count = [], 0, 0

    async def run(self, steps):
        raw = await self.stack.raw(self.db)
        await self.work(self.db)
        for step in steps:
            catches = step.startswith("caught ")
            with suppress(*[Exception] * catches):
                await self.step(step.removeprefix("caught "), raw)
            if catches and step.removeprefix("caught ") not in (*HARMLESS, *AS_SAVEPOINTS):
                with suppress(Exception):  # under a library that knows the transaction has ended
                    await self.raw_work(raw)
                with suppress(Exception):
                    await self.step("other task", raw)
            await self.work(self.db)

    async def work(self, db):
        self.count += 1
        what = f"{self.name} {self.attempt} {self.count}"
        await self.stack.execute(db, f"INSERT INTO effects VALUES ('{what}')")
        await self.stack.send(self.service, db, what, to="shop")
        self.kept.append(what)

    async def raw_work(self, raw):
        self.count += 1
        what = f"{self.name} {self.attempt} {self.count} unsent"
        # Python has this statement in its cache, and begins no transaction for it.
        if self.stack.is_sqlite:
            raw.execute("WITH it AS (SELECT ?) INSERT INTO effects SELECT * FROM it", [what])
        else:
            await self.stack.execute_raw(raw, f"INSERT INTO effects VALUES ('{what}')")
        self.kept.append(what)

    async def step(self, step, raw):
        stack, db = self.stack, self.db
        if step == "fail" or (step == "fail once" and self.attempt == 1):
            raise Failure
        if step in ("commit", "rollback", "close"):
            await result_of(getattr(db, step)())
            if step == "commit":
                self.saved = len(self.kept)
            elif step == "rollback":
                del self.kept[self.saved :]
        elif step in ("raw commit", "raw rollback", "raw close"):
            await result_of(getattr(raw, step.removeprefix("raw "))())
        elif step == "other task":
            await (asyncio.gather(self.raw_work(raw)) if stack.is_async else self.raw_work(raw))
        elif step.startswith("sql "):
            await stack.execute(db, step.removeprefix("sql "))
        elif step.startswith("raw sql "):
            await stack.execute_raw(raw, step.removeprefix("raw sql "))
        elif step == "setting":
            sqlite = stack.is_sqlite
            await stack.execute(db, "PRAGMA cache_size = 9" if sqlite else "SET work_mem = '1MB'")
        elif step == "quoted commit":
            await stack.execute(db, "SELECT '; COMMIT', CASE WHEN true THEN 1 END -- ; rollback")
        elif step == "time out":
            while self.attempt == 1 and not self.message.settled:
                await asyncio.sleep(0.01) if stack.is_async else time.sleep(0.01)
        elif "savepoint" in step or "joined" in step:
            await self.nested(step)

    async def nested(self, step):
        stack, before = self.stack, len(self.kept)
        joins = "joined" in step
        block = stack.inside(self.service.transaction()) if joins else stack.savepoint(self.db)
        try:
            async with block as inner:
                await self.work(inner := inner if joins else self.db)
                if step == "joined commit":
                    await result_of(inner.commit())
                    await self.work(inner)
                if step.startswith("undone"):
                    raise Failure
        except Exception as error:
            del self.kept[before:]
            if not isinstance(error, Failure):
                raise


def listed_programs():
    for step in STEPS:
        yield [step]
        yield [f"caught {step}", "fail once"]
    for step in ("commit", "joined", "joined commit", "caught sql COMMIT", "caught raw rollback"):
        yield [step, "fail"]
        yield ["caught fail", step]
    yield ["commit", "joined", "rollback", "commit"]
    yield ["other task"]
    yield ["caught sql ROLLBACK", "caught sql BEGIN", "caught raw commit"]
    yield ["caught raw rollback", "caught raw sql ROLLBACK", "caught raw commit"]


def drawn_programs():
    step = strategies.sampled_from([*STEPS, "fail", "fail once"])
    found = []

    @settings(max_examples=sized(15, soak=500))
    @given(strategies.lists(step | step.map("caught {}".format), min_size=2, max_size=5))
    def draw(steps):
        found.append(steps)

    draw()
    return found


def must_succeed(stack, steps):
    allowed = (*HARMLESS, "fail once", *(AS_SAVEPOINTS if stack.kind == "session" else ()))
    return all(it == "caught fail" or it.removeprefix("caught ") in allowed for it in steps)


def rows(where, query):
    if hasattr(where, "rows"):
        return [row[0] for row in where.rows(query)]
    with closing(sqlite3.connect(where, timeout=TIMEOUT)) as db:
        return [row[0] for row in db.execute(query)]


@pytest.fixture
def place(stack, request, file):
    if stack.is_sqlite:
        with closing(sqlite3.connect(file)) as db:
            db.executescript(TABLES)
        return file
    database = request.getfixturevalue("database")
    database.execute(TABLES)
    return database


@pytest.fixture(params=STACKS)
def stack(request):
    return Stack(request.param)


LEFT_TO_SOAK = {
    1: (
        *("url async", "url pgbouncer", "pool psycopg", "django sqlite"),
        *("engine psycopg", "engine psycopg2", "engine asyncpg async"),
    ),
    2: (
        *("pool asyncpg async", "session psycopg2", "session asyncpg async"),
        *("session sqlite", "session sqlite wal", "django sqlite wal"),
    ),
}
"""For each batch size, the stacks that run only in the soak. The remaining cells cover the same
branches of `service/` and `database/`, and include every stack.
"""
CELLS = [
    soak_only(name, batch) if name in left else (name, batch)
    for name in STACKS
    for batch, left in LEFT_TO_SOAK.items()
]


# SQLAlchemy and psycopg warn of some of the mistakes that these handlers make.
@pytest.mark.long
@pytest.mark.filterwarnings("ignore::sqlalchemy.exc.SAWarning")
@pytest.mark.usefixtures("full_groups")
@pytest.mark.parametrize(("stack", "batch"), CELLS, indirect=["stack"])
async def test_effects_sends_and_the_senders_state_agree(
    batch, stack, place, broker, file, monkeypatch
):
    monkeypatch.setattr(worker, "_HUNG_CHECKS", 1000)  # a busy machine is slow to cancel
    programs = [*listed_programs(), *drawn_programs()]
    if batch > 1:  # each program shares its transaction with a harmless call, before or after it
        programs = [
            it for at, steps in enumerate(programs) for it in ([steps, []], [[], steps])[at % 3 > 0]
        ]
    programs += [[*before, "time out"] for before in ([], ["joined"], ["caught commit"])]
    shop, received = Service("shop", database="unused.db"), Counter()
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))
    calls = defaultdict(list)

    @shop.handler(senders="billing")
    def note(what: str, db):
        received[what] += 1

    @stack.handler
    async def perform(payload, db, message):
        name, steps = json.loads(payload)
        calls[name].append(call := Call(stack, service, db, message, name, len(calls[name]) + 1))
        await call.run(steps)

    def send_and_wait():
        with shop.transaction() as db:
            for name, steps in enumerate(programs):
                queue = "slow" if "time out" in steps else "billing"
                ids.append(shop.send(db, json.dumps([name, steps]), to="billing", queue=queue))
        broker.wait_until_idle(service, allow_errors=True, timeout=sized(220, soak=550))
        return [shop.state(each).status for each in ids]

    service.handler(senders="shop", batch=batch)(perform)
    service.handler(senders="shop", queue="slow", timeout=0.5, batch=batch)(perform)
    with broker.connect_sync("billing") as client:
        client.update_queue("billing", max_tries=2)
        client.declare_queue("slow", max_tries=2)
    broker.run(shop, database=file.with_name("shop.db"))
    ids = []
    async with AsyncExitStack() as exits:
        database = await stack.database(place, exits)
        await exits.enter_async_context(service.lifespan(database=database))
        states = await asyncio.to_thread(send_and_wait)

    effects = rows(place, "SELECT what FROM effects")
    assert "stray" not in effects
    for name, (steps, state) in enumerate(zip(programs, states, strict=True)):
        assert state in (("done",) if must_succeed(stack, steps) else ("done", "rejected")), steps
        kept = sorted(calls[name][-1].kept) if state == "done" else []
        assert sorted(it for it in effects if it.startswith(f"{name} ")) == kept, (steps, state)
        sent = sorted(it for it in received.elements() if it.startswith(f"{name} "))
        assert sent == [it for it in kept if not it.endswith("unsent")], (steps, state)


@pytest.mark.filterwarnings("ignore::sqlalchemy.exc.SAWarning")
async def test_a_transaction_outside_a_handler_is_whole_too(stack, place, broker):
    programs = [it for it in listed_programs() if not any("joined" in step for step in it)]
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))
    kept = []

    async def perform(name, steps):
        with suppress(Exception):
            async with stack.inside(service.transaction()) as db:
                call = Call(stack, service, db, None, name, 2)
                await call.run(steps)
            kept.extend(call.kept)
            return
        assert not must_succeed(stack, steps), steps

    async with AsyncExitStack() as exits:
        database = await stack.database(place, exits)
        await exits.enter_async_context(service.lifespan(database=database))
        for name, steps in enumerate(programs):
            if stack.is_async:
                await perform(name, steps)
            else:
                await asyncio.to_thread(stack.call, perform(name, steps))
    assert sorted(rows(place, "SELECT what FROM effects")) == sorted(kept)
    # The receiver doesn't exist, so the messages wait.
    (sends,) = rows(place, "SELECT sum(count) FROM ciphermq_outbox_waiting")
    assert sends == sum(not each.endswith("unsent") for each in kept)


async def check_inline(stack, inline, service, programs):
    """The suite's check on `InlineBroker`, with two attempts for each message."""
    calls = defaultdict(list)

    @service.handler(senders="billing")
    @stack.handler
    async def perform(payload, db, message):
        name, steps = json.loads(payload)
        calls[name].append(call := Call(stack, service, db, message, name, len(calls[name]) + 1))
        await call.run(steps)

    async with stack.inside(service.transaction()) as db:
        ids = [await stack.send(service, db, [*it], to="billing") for it in enumerate(programs)]
    run = inline.run_until_idle_async if stack.is_async else inline.run_until_idle
    for _ in range(2):
        await result_of(run(service, allow_errors=True))
    kept = []
    for name, steps in enumerate(programs):
        if service.state(ids[name]).status == "done":
            kept += calls[name][-1].kept
        else:
            assert not must_succeed(stack, steps), steps
    sent = [each.text for each in inline.sent(service) if each.to == ("shop",)]
    assert sorted(sent) == sorted(it for it in kept if not it.endswith("unsent"))
    return sorted(kept)


async def in_its_thread(stack, work):
    return await (work if stack.is_async else asyncio.to_thread(stack.call, work))


async def test_each_stack_uses_the_driver_that_it_names(stack, place):
    async def check():
        async with stack.inside(service.transaction()) as db:
            await stack.check_driver(db)

    async with AsyncExitStack() as exits:
        exits.enter_context(InlineBroker())
        service = Service("billing", database=await stack.database(place, exits))
        await exits.enter_async_context(service.lifespan())
        await in_its_thread(stack, check())


def programs_with(*words):
    """The listed programs that have one of these words in a step, and close no connection."""
    found = (it for it in listed_programs() if any(word in str(it).lower() for word in words))
    return [each for each in found if "close" not in str(each)]


@pytest.mark.filterwarnings("ignore::sqlalchemy.exc.SAWarning")
async def test_an_inline_brokers_effects_sends_and_states_agree(stack, place):
    programs = programs_with("rollback", "savepoint", "joined", "'commit")
    async with AsyncExitStack() as exits:
        inline = exits.enter_context(InlineBroker())
        service = Service("billing", database=await stack.database(place, exits))
        await exits.enter_async_context(service.lifespan())
        kept = await in_its_thread(stack, check_inline(stack, inline, service, programs))
    assert sorted(rows(place, "SELECT what FROM effects")) == kept


@pytest.mark.parametrize(
    "stack", [each for each in STACKS if not each.startswith(("sqlite", "url"))], indirect=True
)
async def test_an_inline_broker_stays_inside_the_tests_transaction(stack, place):
    # Nothing guards a test's transaction against plain SQL or the driver's own methods.
    programs = programs_with("rollback", "savepoint", "joined", "'commit")
    programs = [it for it in programs if "sql" not in str(it) and "raw" not in str(it)]

    async def check():
        with suppress(Failure):
            async with AsyncExitStack() as blocks:
                db = await stack.begin_as_a_test(database, blocks)
                inline.use(service, database=db)
                kept = await check_inline(stack, inline, service, programs)
                assert sorted(await stack.column(db, "SELECT what FROM effects")) == kept
                raise Failure
        assert inline.sent(service) == []

    async with AsyncExitStack() as exits:
        inline = exits.enter_context(InlineBroker())
        database = await stack.database(place, exits)
        service = Service("billing", database=database)
        await exits.enter_async_context(service.lifespan())
        await in_its_thread(stack, check())
    assert rows(place, "SELECT what FROM effects") == []
