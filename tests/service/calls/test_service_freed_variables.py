"""A service frees a handler's local variables without a garbage collection."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from ciphermq import Service
from ciphermq.database.guard import TransactionGuard
from ciphermq.service.calls import worker
from service.helpers.handler_stacks import Stack
from support.queues.call_endings import CALL_TIMEOUT, ENDINGS, Calls, without_collection
from support.waiting import TIMEOUT

pytestmark = pytest.mark.long

OPTIONS = {"transaction": {}, "batch": {"batch": 8}, "claim": {"transaction": False}}


def extended(*values):
    return pytest.param(*values, marks=pytest.mark.extended)


@pytest.mark.parametrize(
    ("name", "mode", "function"),
    [
        ("sqlite", "claim", "async"),
        extended("sqlite", "claim", "plain"),
        extended("sqlite", "transaction", "plain"),
        extended("sqlite", "batch", "plain"),
        *(extended("url", mode, "plain") for mode in OPTIONS),
        *(extended("url async", mode, "async") for mode in OPTIONS),
        extended("session sqlite", "transaction", "plain"),
        extended("session psycopg", "transaction", "plain"),
        extended("session asyncpg async", "transaction", "async"),
        extended("django", "transaction", "plain"),
        extended("django", "claim", "async"),
    ],
)
@pytest.mark.usefixtures("full_groups")
async def test_a_calls_variables_are_freed_however_it_ends(
    name, mode, function, request, file, monkeypatch
):
    await check_each_ending(name, mode, function, request, file, monkeypatch)


@pytest.mark.parametrize(
    ("name", "mode", "function"),
    [
        ("url", "batch", "plain"),
        ("url async", "batch", "async"),
        ("session psycopg", "transaction", "plain"),
        ("session asyncpg async", "transaction", "async"),
        ("django", "transaction", "plain"),
    ],
)
@pytest.mark.usefixtures("full_groups")
async def test_a_calls_variables_are_freed_if_its_rollback_fails(
    name, mode, function, request, file, monkeypatch
):
    # A timeout's request to cancel a statement can arrive so late that it hits the rollback.
    script_for = TransactionGuard.script_for

    def with_cancelled_rollback(guard, command, in_transaction):
        script = script_for(guard, command, in_transaction)
        if script is not None and command == "ROLLBACK":
            return f"{script}; DO $$ BEGIN RAISE query_canceled; END $$"
        return script

    monkeypatch.setattr(TransactionGuard, "script_for", with_cancelled_rollback)
    await check_each_ending(name, mode, function, request, file, monkeypatch)


async def check_each_ending(name, mode, function, request, file, monkeypatch):
    monkeypatch.setattr(worker, "_HUNG_CHECKS", 1000)
    stack = Stack(name)
    where = file if stack.is_sqlite else request.getfixturevalue("database")
    broker, shop = map(request.getfixturevalue, ("broker", "shop"))
    with broker.connect_sync("billing") as client:
        client.update_queue("billing", max_tries=100)  # a busy machine adds timeouts
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))
    # With `batch`, a call fails in the shared transaction, and then in a transaction of its own.
    copies = 2 if mode == "batch" else 1
    calls = Calls(is_async=function == "async", repeats=copies)

    async def claimed_async(payload: str, message):
        await calls.handle(payload, message)

    def claimed(payload: str, message):
        stack.call(calls.handle(payload, message))

    if mode == "claim":
        handler = claimed_async if function == "async" else claimed
    else:
        handler = stack.handler(lambda payload, _, message: calls.handle(payload, message))
    service.handler(senders="shop", concurrency=1, timeout=CALL_TIMEOUT, **OPTIONS[mode])(handler)

    def send_and_wait():
        for ending in ENDINGS:
            with shop.transaction() as db:
                for _ in range(copies):
                    shop.send(db, ending, to="billing")
            if mode == "batch" or ending == ENDINGS[-1]:
                broker.wait_until_idle(service, allow_errors=True, timeout=TIMEOUT)

    async with AsyncExitStack() as exits:
        database = await stack.database(where, exits)
        await exits.enter_async_context(service.lifespan(database=database))
        with without_collection():
            await asyncio.to_thread(send_and_wait)
            await calls.check_freed()
