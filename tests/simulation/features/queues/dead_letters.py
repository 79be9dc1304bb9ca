"""Messages are rejected or use up their attempts. Their owner reads and redrives them, at last all.

The broker crashes soon after it has moved or merged some, and so has to replay that.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import msgspec

import ciphermq
from ciphermq.errors import BadRequest, NotFound, QueueFull, TransportError, Unavailable
from ciphermq.protocol.topology import DeadInfo
from simulation.applications import Application
from simulation.checkers import a_confirmed_message_is_not_lost
from simulation.features import Feature
from simulation.features.helpers._queues import (
    as_receiver,
    dead_letters,
    is_first_receiver,
    pause,
    until_answered,
)
from simulation.features.receiving.nacks import NACKED
from simulation.ledger import Handled, Ledger, Sent
from simulation.plan import BROKER, Plan
from simulation.promises import breach_of, excuse, with_an_honest_broker
from simulation.receivers import InboxReceiver

_IN_THE_INBOX: Final = excuse(
    a_confirmed_message_is_not_lost,
    "docs/client/outbox-inbox.md",
    "In SQLite",
)
_EXCHANGE: Final = "failures"
_COLLECTOR: Final = "failed"
_NO_REDRIVE: Final = (BadRequest, NotFound, QueueFull, TransportError, Unavailable)


@dataclass
class FailedAttempts:
    """What the first receiver did with messages, by their numbers, and why they died."""

    most: int = 0
    nacks: Counter[int] = field(default_factory=Counter)
    rejected: set[int] = field(default_factory=set)
    reasons: dict[int, str] = field(default_factory=dict)
    wrong_details: list[str] = field(default_factory=list)


def _reason_of(sent: Sent) -> str:
    return f"own-{sent.number % 1000}"


class DeadLettering(Feature):
    share = 0.13
    faults = ("crash-after-a-move",)
    broker = "honest"
    excludes = ("nacks", "slow-handlers", "expiry", "purges")
    _crashes = False

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        return plan.with_actors("bob")

    async def set_up(self) -> None:
        self._record = self.world.ledger.record(FailedAttempts)
        self._record.most = self.choices.randint(1, 3)
        self._poison: dict[int, bool] = {}
        self._rejected_batch = b""
        self._queue = self.world.plan.receivers[0]
        self._dead = [f"dead.{self._queue}"]
        async with as_receiver(self.world) as client:
            await client.update_queue(self._queue, max_tries=self._record.most)
            if self.choices.random() < 0.4:
                self._dead.append(_COLLECTOR)
                await client.declare_exchange(_EXCHANGE, "fanout")
                await client.declare_queue(_COLLECTOR, max_messages=self.choices.choice((2, 100)))
                await client.bind(_EXCHANGE, _COLLECTOR)
                await client.update_queue(self._queue, dead_letter_exchange=_EXCHANGE)

    async def handling(
        self, application: Application, message: ciphermq.Message, sent: Sent | None
    ) -> bool:
        if sent is None or message.queue != self._queue or not self.world.busy:
            return False
        if self._poison.setdefault(sent.number, self.chance(0.2)):
            self._record.nacks[sent.number] += 1
            message.nack(delay=self.choices.choice((0, 0.05)))
            self.world.happened("nacks", str(sent))
        # Dead letters of one batch are merged.
        elif self.chance(0.7 if message.origin.batch_id == self._rejected_batch else 0.15):
            self._record.rejected.add(sent.number)
            self._rejected_batch = message.origin.batch_id
            message.reject(_reason_of(sent), str(sent.number))
            self.world.happened("rejects", str(sent))
        else:
            return False
        sent.excuse(NACKED)
        return True

    def handling_batch(self, batch: ciphermq.Batch, unsettled: list[Sent]) -> bool:
        if batch.queue != self._queue or not self.chance(0.1):
            return False
        for sent in unsettled:
            self._record.rejected.add(sent.number)
            sent.excuse(NACKED)
        batch.reject()
        self.world.happened("rejects a batch")
        return True

    async def beside(self, application: Application, client: ciphermq.Client) -> None:
        while is_first_receiver(self.world, application) and await pause(self.world, 4):
            with suppress(*_NO_REDRIVE):
                if self.chance(0.4) and "large" not in self.world.plan.features:
                    moved = await self._read_dead_letters(client)
                else:
                    most = self.choices.choice((None, 1, 3))
                    moved = await client.redrive(self.choices.choice(self._dead), most)
                    self.world.timeline.counts["redriven"] += moved
                if moved and self._crashes:
                    self._crashes = False
                    self.world.scheduler.after(self.choices.choice((0, 0.1)), self._crash)

    async def _read_dead_letters(self, client: ciphermq.Client) -> int:
        messages = await client.fetch(self._dead[0], 20)
        for message in messages:
            sent = self.world.ledger.origin(Handled.payload_of(message))
            if sent is not None and (dead := message.dead) is not None:
                self._record.reasons[sent.number] = dead.reason
                is_own = dead.reason.startswith("own-")
                if (is_own and dead.reason != _reason_of(sent)) or dead.detail == str(sent.number):
                    self._record.wrong_details.append(f"{sent} is dead with {dead!r}")
            message.release()
        self.world.timeline.counts["dead letters read"] += len(messages)
        return len(messages)

    def inject(self, kind: str, choices: random.Random) -> None:
        self._crashes = True

    def _crash(self) -> None:
        if self.world.busy:
            self.world.happened("FAULT crash-after-a-move", BROKER)
            self.world.programs[BROKER].process.kill(power_cut=self.chance(0.5))

    async def conclude(self) -> None:
        places = {sent.place: sent.number for sent in self.world.ledger.sent}
        async with as_receiver(self.world) as client:
            for queue in self._dead:
                for row in await dead_letters(client, queue):
                    dead = msgspec.convert(row["dead"], DeadInfo)
                    parts = {index: part for part in dead.parts for index in part.messages}
                    for index in row["indexes"]:
                        if (number := places.get((row["batch_id"], index))) is not None:
                            self._record.reasons[number] = parts.get(index, dead).reason
                for _ in range(200):  # the queue takes only as many as its limit allows
                    if not await dead_letters(client, queue):
                        break
                    with suppress(QueueFull):
                        await until_answered(lambda queue=queue: client.redrive(queue))  # type: ignore[misc]
                    await asyncio.sleep(0.2)

    def finish(self) -> None:
        receiver = self.world.applications[self._queue]
        assert isinstance(receiver, InboxReceiver)
        if self.world.plan.settings.store_payloads and not self.world.ledger.left_over:
            for each in receiver.inbox.rejected():
                if (sent := self.world.ledger.origin(each.payload)) is not None:
                    sent.excuse(_IN_THE_INBOX, each.queue)
                    self._record.reasons[sent.number] = each.reason


@with_an_honest_broker
def a_dead_letter_has_its_true_reason(ledger: Ledger) -> Iterator[str]:
    """No attempt is counted when a receiver closes or is killed, or when the network breaks."""
    record = ledger.record(FailedAttempts)
    yield from record.wrong_details
    for number, reason in record.reasons.items():
        nacks = record.nacks[number]
        if (reason == "tries" and nacks < record.most) or (
            reason.startswith(("rejected", "own-")) and number not in record.rejected
        ):
            yield f"{ledger.sent[number]} died as {reason!r} after {nacks} of {record.most} nacks"


@breach_of(a_dead_letter_has_its_true_reason)
def _died_early(ledger: Ledger) -> None:
    record = ledger.record(FailedAttempts)
    record.most, record.reasons[0] = 1, "tries"
