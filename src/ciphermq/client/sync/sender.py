"""Sending without ``async``."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
from collections.abc import AsyncIterator, Iterable, Mapping
from datetime import datetime
from itertools import islice
from typing import Any, Self, TypeVar

from ciphermq.client.payloads.reader import Readable
from ciphermq.client.payloads.sending import ByteProgress
from ciphermq.client.sending import relay as relaying
from ciphermq.client.sending import sender as sending
from ciphermq.client.sending.batching import CHUNK
from ciphermq.client.sending.bulk import Chunk, Progress
from ciphermq.client.sync.loop import Loop, result_of, wait_for_result
from ciphermq.errors import Refused
from ciphermq.model.message import OutgoingMessage, Payload
from ciphermq.quantities import Seconds

T = TypeVar("T")


class Sender:
    """See `ciphermq.client.sending.sender.Sender`."""

    def __init__(self, loop: Loop, sender: sending.Sender) -> None:
        self._loop = loop
        self._sender = sender

    def send(
        self,
        payload: Payload,
        *,
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
        ttl: Seconds | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
    ) -> str:
        """Send one message, wait until the broker has it on disk, and return the message's id."""
        return self._loop.run(
            self._sender.send(
                payload, headers=headers, content_type=content_type, ttl=ttl, delay=delay, at=at
            )
        )

    def post(
        self,
        payload: Payload,
        *,
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
        ttl: Seconds | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
    ) -> concurrent.futures.Future[str]:
        """The first half of `send`: waits only until there is room for the message, and returns a
        future of its id."""
        answer = self._loop.run(
            self._sender.post(
                payload, headers=headers, content_type=content_type, ttl=ttl, delay=delay, at=at
            )
        )
        return self._loop.start(self._confirmed(answer))

    async def _confirmed(self, answer: asyncio.Future[str]) -> str:
        # A method, so that an unconfirmed message keeps a dropped client open.
        return await result_of(answer)

    def send_file(
        self,
        file: str | os.PathLike[str] | Readable,
        *,
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
        ttl: Seconds | None = None,
        progress: ByteProgress | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
    ) -> str:
        """Send a file of any size as one message, and return the message's id; see
        `ciphermq.client.sending.sender.Sender.send_file`. The client's own thread calls
        `progress`."""
        return self._loop.run(
            self._sender.send_file(
                file,
                headers=headers,
                content_type=content_type,
                ttl=ttl,
                progress=progress,
                delay=delay,
                at=at,
            )
        )

    def send_many(
        self,
        messages: Iterable[Payload | OutgoingMessage],
        *,
        ttl: Seconds | None = None,
        progress: Progress | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
    ) -> int:
        """Send all of `messages` in order, wait until the broker has them, and return how many.

        `progress` is called from the client's own thread.
        """
        queue: asyncio.Queue[Chunk | None] = asyncio.Queue(1)
        outcome = self._loop.start(
            self._sender.send_chunks(
                _until_none(queue), ttl=ttl, progress=progress, delay=delay, at=at
            )
        )
        try:
            iterator = iter(messages)
            while chunk := list(islice(iterator, CHUNK)):
                if not self._put(queue, chunk, outcome):
                    break
        except Exception:
            # Messages sent before `messages` failed still count, and are awaited.
            self._put(queue, None, outcome)
            concurrent.futures.wait([outcome])
            raise
        except BaseException:
            outcome.cancel()
            raise
        self._put(queue, None, outcome)
        return wait_for_result(outcome)

    def _put(
        self,
        queue: asyncio.Queue[Chunk | None],
        chunk: Chunk | None,
        outcome: concurrent.futures.Future[int],
    ) -> bool:
        """Hand over a chunk. Returns False when the send has ended."""
        put = self._loop.start(queue.put(chunk))
        waiting: list[concurrent.futures.Future[Any]] = [put, outcome]
        concurrent.futures.wait(waiting, return_when=concurrent.futures.FIRST_COMPLETED)
        put.cancel()
        return not outcome.done()

    @property
    def refusal(self) -> Refused | None:
        """Why the broker refuses this sender's messages for now; None when it doesn't, or there is
        no connection."""
        return self._sender.refusal

    def flush(self) -> None:
        """Wait until every posted message is confirmed or has failed."""
        self._loop.run(self._sender.flush())

    def close(self) -> None:
        """Accept no more messages, and wait for those already sent."""
        if not self._loop.over:
            self._loop.run(self._sender.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Relay:
    """Seals the messages of an Outbox, and sends them in order until they are confirmed.

    `Client.relay` makes a relay, which works in the background while its block runs. At the end of
    the block it waits up to the client's `close_timeout` for the batches in flight, and the rest
    stays in the Outbox.

    Raises:
        StoreError: On entering the block, if the Outbox can't be used or has a relay already.
        UsageError: On entering the block, if the Outbox has unconfirmed batches that another client
            has sealed.
    """

    def __init__(self, loop: Loop, relay: relaying.Relay) -> None:
        self._loop = loop
        self._relay = relay

    @property
    def confirmed(self) -> int:
        """The number of messages that the broker has confirmed since the relay began."""
        return self._relay.confirmed

    @property
    def refusal(self) -> Refused | None:
        """The broker's temporary refusal that holds messages back, such as `QueueFull`.

        It is None if there is no such refusal, or no connection.
        """
        return self._relay.refusal

    def drained(self, limit: Seconds | None = None) -> None:
        """Wait until every stored message is confirmed, or is in `Outbox.failed`.

        Args:
            limit: How long to wait. None: forever.

        Raises:
            WaitTimeout: `limit` has passed.
            Refused: `limit` has passed because of this refusal, or a relay that is not `patient`
                was refused.
            CipherMQError: Another error stopped a message of a relay that is not `patient`.
            UsageError: The relay's block has not been entered.

        Cancellation:
            Ends only the wait. The relay goes on.
        """
        self._loop.run(self._relay.drained(limit))

    def __enter__(self) -> Self:
        self._loop.run(self._relay.__aenter__())
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if not self._loop.over:
            self._loop.run(self._relay.__aexit__(None, error, None))


async def _until_none(queue: asyncio.Queue[T | None]) -> AsyncIterator[T]:
    while (item := await queue.get()) is not None:
        yield item
