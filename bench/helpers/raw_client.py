"""A client that neither seals nor opens, for the topics that measure only the broker."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable
from typing import Any

from ciphermq.crypto.sealing.seal import ReceiverKey, seal
from ciphermq.errors import CipherMQError, Unfinished
from ciphermq.identity.identity import Identity
from ciphermq.protocol import ids
from ciphermq.protocol.body import Body
from ciphermq.protocol.cmq2.frames import (
    AckFrame,
    ConfirmFrame,
    ConfirmKind,
    Consume,
    Declare,
    DeliverFrame,
    Error,
    Frame,
    Hello,
    Ok,
    PublishFrame,
    Return,
)
from ciphermq.testing.processes import TemporaryDeployment
from ciphermq.transport.dialler import dial
from ciphermq.transport.frame_connection import FrameConnection

PAYLOAD = 1024
QUEUE = "waiting"


def template(stage: TemporaryDeployment, count: int, now_ms: int) -> tuple[bytes, bytes]:
    """Return the bytes of a sealed batch before and after its id."""
    identity = Identity.load(stage.deployment.identity("alice"))
    batch_id = ids.new_batch_id(now_ms)
    key = identity.current_key
    sealed = seal(
        Body.of_payloads([os.urandom(PAYLOAD) for _ in range(count)], now_ms),
        sender="alice",
        signer=identity.signer,
        receivers=[ReceiverKey("alice", key.key_id, key.suite, key.public_key)],
        exchange="",
        routing_key=QUEUE,
        batch_id=batch_id,
        created_ms=now_ms,
        expires_ms=0,
    )
    before, after = sealed.split(batch_id)
    return before, after


class RawClient:
    """A connection that carries sealed batches, and neither makes nor opens any."""

    def __init__(self) -> None:
        self._link: FrameConnection
        self._answered = False
        self._published = 0
        self._confirmed = 0
        self._acked = 0
        self._taken = 0
        self._failure: CipherMQError | None = None
        self._news = asyncio.Event()

    @classmethod
    async def connect(cls, stage: TemporaryDeployment) -> RawClient:
        """Connect as alice."""
        identity = Identity.load(stage.deployment.identity("alice"))
        client = cls()
        client._link = await dial(
            identity.url,
            identity.ssl_context(),
            hello=Hello(software="bench"),
            on_frame=client._take,
            on_lost=client._lost,
        )
        return client

    async def close(self) -> None:
        """Close the connection."""
        self._link.close()
        await self._link.wait_closed()

    async def declare(self, queue: str) -> None:
        """Make sure that the queue exists."""
        self._link.send(Declare(request=1, queue={"name": queue}))
        await self._until(lambda: self._answered)

    async def publish(self, batches: Iterable[bytes]) -> None:
        """Publish sealed batches, and wait until all are confirmed."""
        window = self._link.hello.max_publish_window if self._link.hello else 1
        for number, sealed in enumerate(batches, self._published + 1):
            self._published = number
            self._link.send(PublishFrame(number, restart=False, sealed=sealed))
            if number % 16 == 0:
                await self._until(lambda number=number: self._confirmed > number - window + 16)
        await self._until(lambda: self._confirmed == self._published)

    async def consume(self, queue: str, batches: int) -> None:
        """Consume single messages, and wait until all acks are confirmed."""
        self._link.send(Consume(request=2, queue=queue, credit=batches))
        await self._until(lambda: self._acked == batches)

    @property
    def acknowledged(self) -> int:
        """How many acks the broker has confirmed."""
        return self._acked

    def _take(self, frame: Frame) -> None:
        if isinstance(frame, DeliverFrame):
            self._taken += 1
            self._link.send(AckFrame(self._taken, frame.tag, b""))
            return
        if isinstance(frame, ConfirmFrame):
            if frame.kind == ConfirmKind.ACK:
                self._acked = frame.number
            else:
                self._confirmed = frame.number
        elif isinstance(frame, Ok):
            self._answered = True
        elif isinstance(frame, Error | Return):
            self._failure = Unfinished(f"the broker refused: {frame.message}")
        self._news.set()

    def _lost(self, error: CipherMQError | None) -> None:
        self._failure = error or Unfinished("the broker closed the connection")
        self._news.set()

    async def _until(self, condition: Any) -> None:
        """Read the broker's frames until the condition holds."""
        while not condition():
            if self._failure is not None:
                raise self._failure
            self._news.clear()
            await self._news.wait()
