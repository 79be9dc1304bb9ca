"""A worker for tests of `run`: async and blocking, without an Inbox and with each kind."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from ciphermq import Client, Inbox, Message, PostgresInbox, sync
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.waiting import TIMEOUT, scaled

Handler = Callable[[Message], Awaitable[None]]


class Worker:
    """Runs a handler for bob's queue. For the blocking receiver it may await only `hang`."""

    def __init__(self, client: Client | sync.Client, open_inbox: Callable[[], Any]) -> None:
        self.seen: list[str] = []
        self.go = threading.Event()
        self.blocking = isinstance(client, sync.Client)
        self.receiver: Any = None
        self.inbox: Any = None
        self.receiver_options: dict[str, Any] = {"timeout": scaled(30)}
        self.task: asyncio.Task[None] | None = None
        self.client: Any = client
        self._open_inbox = open_inbox

    def start(self, handler: Handler, limit: int | None = None, **options: Any) -> Awaitable[None]:
        async def handle(message: Message) -> None:
            self.seen.append(message.text)
            await handler(message)

        def handle_blocking(message: Message) -> None:
            with suppress(StopIteration):
                handle(message).send(None)

        def run_blocking() -> None:
            with self._receiving(limit):
                self.receiver.run(handle_blocking, **options)

        async def run() -> None:
            with self._receiving(limit):
                await self.receiver.run(handle, **options)

        self.task = asyncio.create_task(asyncio.to_thread(run_blocking) if self.blocking else run())
        return self.task

    @contextmanager
    def _receiving(self, limit: int | None) -> Iterator[None]:
        self.inbox = self._open_inbox()
        with self.inbox or ExitStack():
            self.receiver = self.client.receiver(
                inbox=self.inbox, limit=limit, **self.receiver_options
            )
            yield

    async def hang(self) -> None:
        """Wait for `go`, also after a cancellation."""
        while not self.go.wait(None if self.blocking else 0):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)


@pytest.fixture
def kind() -> str:
    return "none"


@pytest.fixture
def url(kind: str, request: pytest.FixtureRequest) -> str:
    if kind != "postgres":
        return ""
    found: str = request.getfixturevalue("database").url
    with PostgresInbox(found) as inbox:
        inbox.create_tables()
    return found


@pytest.fixture(params=["async", "blocking"])
async def worker(
    request: pytest.FixtureRequest,
    broker: Broker,
    bob: Client,
    deployment: Deployment,
    kind: str,
    url: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[Worker]:
    def open_inbox() -> Any:
        if kind in ("sqlite", "storing"):
            return Inbox(tmp_path / "inbox", store_payloads=kind == "storing")
        return PostgresInbox(url) if url else None

    monkeypatch.setattr("ciphermq.client.receiving.calls.handling.REQUEUE_PAUSE_INITIAL", 0.02)
    client: Any = bob
    if request.param == "blocking":
        client = await asyncio.to_thread(sync.connect, broker.url, identity=deployment.load("bob"))
    worker = Worker(client, open_inbox)
    yield worker
    worker.go.set()
    if worker.task is not None:
        worker.receiver.stop()
        await asyncio.wait([worker.task])
    if worker.blocking:
        await asyncio.to_thread(client.close)


async def send(bob: Client, *batches: str) -> None:
    """Send each letter as a message."""
    for batch in batches:
        await bob.sender("bob").send_many(list(batch))


async def take(bob: Client, count: int, queue: str = "bob") -> list[str]:
    async with bob.receiver(queue, limit=count, timeout=TIMEOUT) as messages:
        return [message.text async for message in messages]
