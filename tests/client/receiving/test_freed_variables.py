"""`run` frees a handler's local variables without a garbage collection."""

from __future__ import annotations

import psycopg
import pytest

from ciphermq import Client, Message
from client.helpers.handler_worker import Worker, kind, url, worker
from support.queues.call_endings import CALL_TIMEOUT, ENDINGS, Calls, without_collection
from support.waiting import until_async

pytestmark = pytest.mark.extended

__all__ = ["kind", "url", "worker"]


@pytest.mark.parametrize(
    "kind",
    ["none", *(pytest.param(each, marks=pytest.mark.extended) for each in ("sqlite", "postgres"))],
)
@pytest.mark.usefixtures("short_backoff")
async def test_a_calls_variables_are_freed_however_it_ends(
    bob: Client, worker: Worker, url: str
) -> None:
    await bob.update_queue("bob", max_tries=100)  # a busy machine adds timeouts
    calls = Calls(is_async=not worker.blocking)

    async def handle(message: Message) -> None:
        if url and worker.blocking:
            with psycopg.connect(url) as db, worker.inbox.transaction(db, message):
                await calls.handle(message.text, message)
        elif url:
            connection = await psycopg.AsyncConnection.connect(url)
            async with connection, worker.inbox.transaction(connection, message):
                await calls.handle(message.text, message)
        else:
            await calls.handle(message.text, message)

    with without_collection():
        await bob.sender("bob").send_many(ENDINGS)
        worker.start(handle, handler_timeout=CALL_TIMEOUT)
        await until_async(lambda: len(calls.counts) == len(ENDINGS))
        await calls.check_freed()
