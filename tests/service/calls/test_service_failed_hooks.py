"""A commit hook that fails is logged. Its message stays done, and the service keeps running."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest
from sqlalchemy import event

from ciphermq import Service
from service.helpers.handler_stacks import Stack
from support.waiting import until

pytestmark = pytest.mark.extended

LOGGED = "a hook that follows its commit has failed"


@pytest.mark.parametrize("error", [KeyError, asyncio.CancelledError])
@pytest.mark.parametrize("batch", [1, 8])
@pytest.mark.parametrize(
    "name",
    ["session sqlite", "django sqlite", "session psycopg", "session psycopg async", "django"],
)
async def test_a_failed_hook_is_only_logged(
    name, batch, error, file, broker, shop, caplog, request
):
    stack, calls = Stack(name), []

    def hook(*_):
        raise error

    async def handle(payload, db, _message):
        calls.append(payload)
        await stack.execute(db, "SELECT 1")
        if stack.kind == "django":
            db.on_commit(hook)
        else:
            event.listen(db.sync_session if stack.is_async else db, "after_commit", hook)

    def run(database):
        service = Service("billing", database="unused.db")
        service.handler(senders="shop", batch=batch)(stack.handler(handle))
        broker.run(service, database=database)
        for count, payload in enumerate(["first", "second"], start=1):
            with shop.transaction() as db:
                shop.send(db, payload, to="billing")
            until(lambda count=count: caplog.text.count(LOGGED) == count)
        broker.wait_until_idle()
        broker._services[-1].close()

    where = file if stack.is_sqlite else request.getfixturevalue("database")
    async with AsyncExitStack() as closing:
        await asyncio.to_thread(run, await stack.database(where, closing))
    assert calls == ["first", "second"]
