"""What every engine's tests need: well-formed sealed batches, and a consumer."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from ciphermq._common.clock import SteadyClock, now_ms
from ciphermq.errors import Unavailable
from ciphermq.protocol import envelope, ids
from ciphermq.protocol import payload as naming
from ciphermq.protocol.envelope import Header, ReceiverRef
from ciphermq.protocol.suites import Suite
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.broker.message_kinds import foreign_kind
from ciphermq.server.broker.pages import PagingOptions
from ciphermq.server.engine.clock import BrokerClock
from ciphermq.server.engine.embedded import EmbeddedOptions, StoreOptions
from ciphermq.server.engine.interface import Delivery, Engine, Published, PublishRequest
from support.waiting import TIMEOUT, until_async

SMALL = EmbeddedOptions(
    store=StoreOptions(reserve=2**20), paging=PagingOptions(resident=64, page=32), checkpoint=500
)
"""An embedded engine that soon has pages and checkpoints."""


def batch(
    key: str = "q",
    *,
    exchange: str = "",
    count: int = 1,
    size: int = 0,
    receivers: tuple[str, ...] = ("r",),
    client: str = "sender",
    expires_ms: int = 0,
    batch_id: bytes | None = None,
    filler: int = 7,
    due_ms: int = 0,
) -> PublishRequest:
    """Make a batch as the engine gets it. It is well formed, and looks sealed to anyone without
    keys. `size` is the minimum size of its body."""
    header = Header(
        sender=client,
        certificate_sha256=bytes(32),
        batch_id=batch_id or ids.new_batch_id(1_700_000_000_000),
        created_ms=1_700_000_000_000,
        expires_ms=expires_ms,
        exchange=exchange,
        routing_key=key,
        count=count,
        commitment=bytes(32),
        receivers=tuple(ReceiverRef(name, bytes(16), Suite.X25519) for name in sorted(receivers)),
    )
    wraps = bytes(Suite.X25519.wrap_size * len(receivers))
    body = bytes([filler]) * max(size, 19 + 16 * count)
    sealed = envelope.build(envelope.encode_header(header), wraps, body, (b"chain",), b"signature")
    return PublishRequest(client, header, sealed, due_ms)


class SetClocks:
    """The clocks of a machine, which run like the real ones and are moved by the test."""

    def __init__(self, wrong_ms: int = 0) -> None:
        """`wrong_ms` is how far the system's clock is ahead at the start."""
        self.wrong_ms = self._wrong_at_start_ms = wrong_ms
        self.passed_ms = self.suspended_ms = 0
        self._real = SteadyClock()
        self.broker = BrokerClock(
            lambda: self.true() + self._wrong_at_start_ms,
            lambda: self.true() + self.wrong_ms,
            lambda: self._real() + self.passed_ms,
        )

    def true(self) -> int:
        """The right time."""
        return self._real() + self.passed_ms + self.suspended_ms

    def set(self, wrong_ms: int) -> None:
        """Set the system's clock this far ahead of the correct time."""
        self.wrong_ms = wrong_ms
        self.notice()

    def suspend(self, duration_ms: int) -> None:
        """Let time pass that the event loop's timers miss."""
        self.suspended_ms += duration_ms
        self.notice()

    def notice(self) -> None:
        """Make the broker's clock check for a jump. Retry if the machine was too busy to detect
        it."""
        before = self.broker.jumps
        for _ in range(100):
            self.broker.check()
            if self.broker.jumps != before:
                return
        raise AssertionError("no jump was noticed")


@dataclass
class Consumer:
    """A fake connection that records its deliveries."""

    writable: bool = True
    got: list[Delivery] = field(default_factory=list)
    ended: list[tuple[int, str, str]] = field(default_factory=list)
    on_delivery: Callable[[Delivery], None] | None = None

    @property
    def owner(self) -> object:
        return self

    def deliver(self, delivery: Delivery) -> None:
        self.got.append(delivery)
        if self.on_delivery is not None:
            self.on_delivery(delivery)

    def cancelled(self, consumer: int, reason: str, code: str) -> None:
        self.ended.append((consumer, reason, code))

    def ids(self) -> list[bytes]:
        return [delivery.batch_id for delivery in self.got]

    __hash__ = object.__hash__


async def counted(engine: Engine, condition: Callable[[], bool]) -> None:
    """Assert a condition on counts: at once, or eventually where the engine's counts lag."""
    if not engine.guarantees.counts:
        await until_async(condition, "exact counts")
    assert condition()


async def publish(engine: Engine, *publishes: PublishRequest) -> list[Published]:
    """Publish in this order, and wait for all."""
    async with asyncio.timeout(TIMEOUT):
        return list(await asyncio.gather(*[engine.publish(each) for each in publishes]))


async def publish_at_last(engine: Engine, request: PublishRequest) -> None:
    """Publish, and retry as a client does while the queue's older messages are still in flight."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            try:
                await engine.publish(request)
            except Unavailable:
                await asyncio.sleep(0.01)
            else:
                return


def v1_message(message_id: str, key: str = "q", *, nonce: str = "AAAA") -> PublishRequest:
    """A message of CipherMQ 1.x, from a client of that name. It needs the extension."""
    from ciphermq.v1 import message as v1

    members = {
        "message_id": message_id,
        "receiver_client_id": "r",
        "enc_session_key": "AAAA",
        "nonce": nonce,
        "ciphertext": "AAAA",
    }
    message = v1.parse(json.dumps(members).encode())
    header = v1.header(message, client="old", exchange="", routing_key=key, now_ms=now_ms())
    return PublishRequest("old", header, message.text)


class Payload:
    """A large payload, in chunks."""

    def __init__(self) -> None:
        self.id = naming.new_id()
        self.queue = naming.queue_of("sender", self.id)

    def part(self, number: int, key: str = "", **members: Any) -> PublishRequest:
        """Return chunk `number`. Number 0 is the manifest, which goes to the queue `key`."""
        batch_id = naming.batch_id(self.id, number, now_ms())
        return batch(key or self.queue if number else key, batch_id=batch_id, **members)

    async def store(self, engine: Engine, chunks: int) -> list[PublishRequest]:
        """Send the first chunks."""
        await engine.declare_queue(QueueSpec(self.queue, owner="sender"))
        parts = [self.part(number, filler=number) for number in range(1, chunks + 1)]
        await publish(engine, *parts)
        return parts

    async def chunks(self, engine: Engine) -> int | None:
        """Return the number of chunks as a sender would query it, or None if the payload is
        gone."""
        found = [*engine.queues(), *await engine.payloads(self.queue)]
        return next((each.messages_ready for each in found if each.spec.name == self.queue), None)

    async def gone(self, engine: Engine) -> None:
        """Wait until it is gone."""
        async with asyncio.timeout(TIMEOUT):
            while await self.chunks(engine) is not None:
                await asyncio.sleep(0.002)


async def receive(engine: Engine, batches: int, queue: str = "q") -> Consumer:
    """Receive and acknowledge this many batches."""
    _, consumer = await consume(engine, queue, credit=4000)

    def acknowledge(each: Delivery) -> None:
        engine.ack(consumer, each.tag, None)

    for each in consumer.got:
        acknowledge(each)
    consumer.on_delivery = acknowledge
    await until_async(lambda: len(consumer.got) >= batches, "all that wait")
    return consumer


async def consume(
    engine: Engine,
    queue: str = "q",
    *,
    credit: int = 1000,
    name: str = "",
    client: str = "r",
    v1: bool = False,
) -> tuple[int, Consumer]:
    consumer = Consumer()
    number = await engine.consume(
        queue,
        client=client,
        name=name,
        credit=credit,
        sink=consumer,
        kind=foreign_kind() if v1 else None,
    )
    return number, consumer


async def fetch(engine: Engine, queue: str = "q", messages: int = 1) -> list[Delivery]:
    """Fetch on a new connection."""
    return await engine.fetch(queue, client="r", owner=object(), messages=messages)


async def fetch_soon(engine: Engine, queue: str) -> Delivery:
    """The first delivery of a queue that other tasks make and fill."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            # Clients also retry while RabbitMQ is still starting the queue's replicas.
            with suppress(Unavailable):
                if engine.queue(queue) is not None and (got := await fetch(engine, queue)):
                    return got[0]
            await asyncio.sleep(0.002)
