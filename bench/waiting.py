"""What a million waiting messages cost the broker: memory, and the start after a SIGKILL.

The broker never opens a batch, so it can't tell that these share one body and one signature:
only their ids differ. Sealing a million batches of one would take minutes and change nothing of
what is measured here.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import uvloop

from bench import machine
from ciphermq.client.identity.identity import Identity
from ciphermq.crypto.sealing.seal import ReceiverKey, seal
from ciphermq.errors import CipherMQError, Unfinished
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
from ciphermq.testing.processes import CommandProcess, TemporaryDeployment, free_port
from ciphermq.transport.dialler import dial
from ciphermq.transport.frame_connection import FrameConnection

PAYLOAD = 1024
BATCHES_OF = (256, 1)
QUEUE = "waiting"


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Fill, measure, kill and restart the broker, once for each batch size."""
    return {
        "measured": f"a broker with {options.messages} messages of {PAYLOAD} bytes waiting",
        "messages": options.messages,
        "results": [
            _measure(directory / f"of-{count}", options.messages, count) for count in BATCHES_OF
        ],
    }


def _measure(directory: Path, messages: int, count: int) -> dict[str, Any]:
    batches = -(-messages // count)
    with TemporaryDeployment(directory, ["alice"], port=free_port()) as stage:
        broker = stage.broker()
        empty = machine.memory_mb(broker.pid)
        started = time.monotonic()
        uvloop.run(_fill(stage, batches, count))
        filling = time.monotonic() - started
        full = machine.memory_mb(broker.pid)
        broker.kill()
        started = time.monotonic()
        broker = stage.broker()
        restart = time.monotonic() - started
        restarted = machine.memory_mb(broker.pid)
        return {
            "messages_in_a_batch": count,
            "batches": batches,
            "broker_empty": empty,
            "broker_full": full,
            "broker_restarted": restarted,
            "bytes_a_batch_in_memory": round(
                (restarted["rss_mb"] - empty["rss_mb"]) * 1e6 / batches
            ),
            "restart_seconds": round(restart, 2),
            "of_which_journal_seconds": journal_seconds(broker),
            "disk_mb": round(size_of(stage.deployment.server / "data") / 1e6),
            "filled_batches_per_second": round(batches / filling),
        }


def journal_seconds(broker: CommandProcess) -> float | None:
    """How long the broker says it took to read its journal."""
    found = re.search(r"read in ([\d.]+) s", broker.output)
    return float(found[1]) if found else None


def size_of(directory: Path) -> int:
    return sum(path.stat().st_blocks * 512 for path in directory.rglob("*") if path.is_file())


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


async def _fill(stage: TemporaryDeployment, batches: int, count: int) -> None:
    """Publish nearly identical batches, and wait until all are confirmed."""
    now_ms = time.time_ns() // 1_000_000
    before, after = template(stage, count, now_ms)
    client = await RawClient.connect(stage)
    await client.declare(QUEUE)
    await client.publish(before + ids.new_batch_id(now_ms) + after for _ in range(batches))
    await client.close()


class RawClient:
    """A connection that carries sealed batches, and neither makes nor opens any."""

    def __init__(self) -> None:
        self._link: FrameConnection
        self._answered = False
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
        number = 0
        for number, sealed in enumerate(batches, 1):
            self._link.send(PublishFrame(number, restart=False, sealed=sealed))
            if number % 16 == 0:
                await self._until(lambda number=number: self._confirmed > number - window + 16)
        await self._until(lambda: self._confirmed == number)

    async def consume(self, queue: str, batches: int) -> None:
        """Consume single messages, and wait until all acks are confirmed."""
        self._link.send(Consume(request=2, queue=queue, credit=batches))
        await self._until(lambda: self._acked == batches)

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
