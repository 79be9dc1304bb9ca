"""Sends messages through a cluster whose nodes and servers are killed, and records arrivals."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from types import TracebackType
from typing import Final, NamedTuple, Self

import ciphermq
from ciphermq._common.process import threads
from ciphermq.cluster.demo.cluster import RECEIVER, SENDER, LocalCluster
from ciphermq.errors import WaitTimeout

_SEND_INTERVAL: Final = 0.002
"""Seconds between two messages. The pause leaves some CPU time for the nodes."""
_POLL_INTERVAL: Final = 0.05
_TIMEOUT: Final = 60.0
"""If no message arrives for this many seconds, the missing messages count as lost."""
_CANCEL_TIMEOUT: Final = 5.0


class Confirmation(NamedTuple):
    """The sender's record of a confirmed message."""

    id: str
    at: float
    """When the confirm arrived, in seconds since 1970."""


class Traffic:
    """A context manager that sends messages from one client to another during its block.

    When the block ends, every confirmed message has either arrived or counts as lost.

    The clients run in a background thread, and the caller's thread starts the nodes and servers. It
    can't be the other way round: the kernel kills the node and server processes when the thread
    that started them ends, so a background thread must not start them.
    """

    def __init__(
        self,
        cluster: LocalCluster,
        inbox: Path,
        *,
        sender: str = SENDER,
        receiver: str = RECEIVER,
        window: int = 1,
        pause: float = _SEND_INTERVAL,
    ) -> None:
        """Prepare the traffic. `inbox` is the receiver's Inbox file, which may already exist.

        `window` is how many messages may be unconfirmed; with 1, each message waits for the
        previous confirm. `pause` is the seconds between two messages.
        """
        self._cluster = cluster
        self._inbox = inbox
        self._sender, self.receiver = sender, receiver
        self._window = window
        self._pause = pause
        self._numbers: dict[str, int] = {}
        """The sequence number of each sent message, by its text."""
        self._latest = -1
        self.confirmed: dict[str, Confirmation] = {}
        self.received: dict[str, float] = {}
        """When each message arrived, by its text."""
        self.shown_twice = 0
        """The number of duplicates that the Inbox failed to drop."""
        self.out_of_order = 0
        """The number of messages that arrived after a later message."""
        self.dropped = 0
        """The number of duplicates that the Inbox dropped. It is set when the block ends."""
        self._stopping = threading.Event()
        self._paused = threading.Event()
        self._cancelled = threading.Event()
        self.error: BaseException | None = None
        self._thread = threads.Thread(target=self._work, name="traffic", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        if kind is not None:
            self._cancelled.set()
            self._thread.join(_CANCEL_TIMEOUT)
            return
        self._stopping.set()
        try:
            self._thread.join()
        except BaseException:
            self._cancelled.set()
            self._thread.join(_CANCEL_TIMEOUT)
            raise
        if self.error is not None:
            raise self.error

    @property
    def missing(self) -> int:
        """How many confirmed messages have not come."""
        return len(self.missing_texts())

    def missing_texts(self) -> list[str]:
        """Return the confirmed messages that have not come."""
        return [text for text in list(self.confirmed) if text not in self.received]

    @property
    def longest_pause(self) -> float:
        """The longest time between two arrivals, in seconds."""
        return self.longest_pause_after(0)

    def longest_pause_after(self, count: int) -> float:
        """Return the longest time between two arrivals, ignoring the first `count` messages."""
        times = pairwise(list(self.received.values())[count:])
        return max((later - earlier for earlier, later in times), default=0.0)

    def note(self, text: str) -> None:
        """Record a message that the Inbox has delivered to the application."""
        if text in self.received:
            self.shown_twice += 1
            return
        number = self._numbers.get(text, self._latest)
        self.out_of_order += number < self._latest
        self._latest = max(number, self._latest)
        self.received[text] = time.monotonic()

    def wait_for(self, messages: int, timeout: float = _TIMEOUT) -> None:
        """Wait until `messages` more messages have arrived, for at most `timeout` seconds."""
        wanted = len(self.received) + messages
        deadline = time.monotonic() + timeout
        while len(self.received) < wanted:
            if self.error is not None:
                raise self.error
            if time.monotonic() > deadline:
                raise WaitTimeout(
                    f"{self.receiver} has not got {messages} messages within {timeout:g} s"
                )
            time.sleep(_POLL_INTERVAL)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Send no further message while the block lasts."""
        self._paused.set()
        try:
            yield
        finally:
            self._paused.clear()

    # --- in the background thread -------------------------------------------------------------

    def _work(self) -> None:
        try:
            asyncio.run(self._run())
        except BaseException as error:  # noqa: BLE001 - raised again by the caller's thread
            self.error = error

    async def _run(self) -> None:
        passing = asyncio.create_task(self._pass_messages())
        while not passing.done():
            await asyncio.wait({passing}, timeout=_POLL_INTERVAL)
            if self._cancelled.is_set():
                passing.cancel()
        await passing

    async def _pass_messages(self) -> None:
        with ciphermq.Inbox(self._inbox) as inbox:
            async with (
                self._cluster.client(self.receiver) as bob,
                self._cluster.client(self._sender) as alice,
            ):
                await bob.register_key()
                receiving = asyncio.create_task(self._receive(bob, inbox))
                try:
                    await self._send(alice, receiving)
                    await self._receive_the_rest(receiving)
                finally:
                    receiving.cancel()
                    await asyncio.wait({receiving})
            self.dropped = inbox.duplicates

    async def _send(self, client: ciphermq.Client, receiving: asyncio.Task[None]) -> None:
        sender = client.sender(self.receiver)
        unconfirmed: deque[tuple[str, asyncio.Future[str]]] = deque()
        while unconfirmed or not self._stopping.is_set():
            if receiving.done():
                receiving.result()
            sending = not (self._stopping.is_set() or self._paused.is_set())
            if sending:
                text = f"message {len(self._numbers) + 1}"
                self._numbers[text] = len(self._numbers)
                unconfirmed.append((text, await sender.post(text)))
            if len(unconfirmed) >= (self._window if sending else 1):
                text, confirmation = unconfirmed.popleft()
                self.confirmed[text] = Confirmation(await confirmation, time.time())
            await asyncio.sleep(self._pause)

    async def _receive(self, client: ciphermq.Client, inbox: ciphermq.Inbox) -> None:
        async with client.receiver(inbox=inbox) as messages:
            async for message in messages:
                with inbox.transaction(message):
                    self.note(message.text)

    async def _receive_the_rest(self, receiving: asyncio.Task[None]) -> None:
        """Wait until all confirmed messages have arrived, or none has for `_TIMEOUT` seconds."""
        count, changed = len(self.received), time.monotonic()
        while self.missing and time.monotonic() - changed < _TIMEOUT:
            await asyncio.wait({receiving}, timeout=_POLL_INTERVAL)
            if receiving.done():
                receiving.result()
            if len(self.received) != count:
                count, changed = len(self.received), time.monotonic()
