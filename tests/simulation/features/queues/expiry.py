"""Messages, or a queue, have a short time to live."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Final

import ciphermq
from ciphermq._common.clock import now_ms
from ciphermq.protocol.cmq2.frames import DeliverFrame, Frame
from ciphermq.protocol.envelope import read_header
from simulation.applications import Application
from simulation.broker import TappedConnection
from simulation.checkers import a_confirmed_message_is_not_lost, arrivals
from simulation.features import Feature
from simulation.features.helpers._queues import as_receiver, dead_letters
from simulation.ledger import Ledger, Sent
from simulation.plan import OUTBOX_SENDER, RECEIVERS, Plan
from simulation.promises import breach_of, excuse, with_an_honest_broker
from simulation.senders import OutboxSender

_EXPIRED: Final = excuse(
    a_confirmed_message_is_not_lost,
    "docs/runbooks/queues.md",
    "Reasons",
)
_LATE_MS: Final = 1000
"""A batch that is assigned to a consumer in time may still have to be read from the disk."""


@dataclass
class Expiries:
    """Which messages could expire, and which did."""

    mortal: set[tuple[int, str]] = field(default_factory=set)
    """Numbers of messages, with their queues."""
    dead: set[tuple[str, tuple[bytes, int]]] = field(default_factory=set)
    """The queue, and the `Sent.place`, of each dead letter that has expired."""
    unnamed: Counter[str] = field(default_factory=Counter)
    """By queue, how many of the Outbox's messages are dead letters or in `Outbox.failed`."""
    delivered: list[str] = field(default_factory=list)


class Expiry(Feature):
    share = 0.15
    broker = "honest"
    excludes = ("purges", "slow-handlers")

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        # `peek` shows 100 batches.
        return replace(plan.with_actors(RECEIVERS[0]), messages=min(plan.messages, 40))

    async def set_up(self) -> None:
        self._record = self.world.ledger.record(Expiries)
        self._limited = self.world.plan.receivers[:1] if self.choices.random() < 0.3 else ()
        for queue in self._limited:
            async with as_receiver(self.world) as client:
                await client.update_queue(queue, ttl_ms=self.choices.choice((30, 300)))

    def sending(self, application: Application, sent: Sent) -> None:
        if sent.route is not None and not sent.route.queues and self.chance(0.4):
            ttl = self.choices.choice((0.02, 0.1, 0.4, 1.5))
            sent.options["ttl"] = sent.options.get("delay", 0) + ttl

    def to_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        steady = all(each.kind != "clock-step" for each in self.world.plan.faults)
        if isinstance(frame, DeliverFrame) and frame.sealed and steady and not self.world.skipped:
            header = read_header(frame.sealed)
            if 0 < header.expires_ms < now_ms() - _LATE_MS and not frame.dead:
                self._record.delivered.append(header.batch_id.hex())
        return (frame,)

    async def conclude(self) -> None:
        for queue in self.world.plan.receivers:
            async with Application(self.world, queue).connected() as client:
                for row in await dead_letters(client, f"dead.{queue}"):
                    if row["dead"]["reason"] in ("expired", "batch-expired"):
                        self.world.timeline.counts["expired"] += row["messages"]
                        places = [(row["batch_id"], index) for index in row["indexes"]]
                        self._record.dead.update((queue, each) for each in places)
                        self._record.unnamed[queue] += len(places) * (
                            row["sender"] == OUTBOX_SENDER
                        )
        sender = self.world.applications.get(OUTBOX_SENDER)
        if isinstance(sender, OutboxSender):
            with ciphermq.Outbox(sender.path, plaintext=True) as outbox:
                for failed in outbox.failed():
                    self.world.timeline.counts["failed in the Outbox"] += failed.count
                    self._record.unnamed.update(dict.fromkeys(failed.receivers, failed.count))

    def finish(self) -> None:
        for sent in self.world.ledger.sent:
            for queue in sent.queues:
                if "ttl" in sent.options or queue in self._limited:
                    if not sent.is_excused(a_confirmed_message_is_not_lost, queue):
                        self._record.mortal.add((sent.number, queue))
                    sent.excuse(_EXPIRED, queue)


@with_an_honest_broker
def an_expired_message_is_never_dropped_silently(ledger: Ledger) -> Iterator[str]:
    """An expired message is among the dead letters, or in `Outbox.failed`."""
    record, missing = ledger.record(Expiries), Counter[str]()
    arrived = {(sent.number, handled.queue) for sent, handled in arrivals(ledger)}
    for number, queue in sorted(
        () if ledger.left_over or ledger.errors else record.mortal - arrived
    ):
        sent = ledger.sent[number]
        if sent.outcome != "confirmed":
            continue
        if sent.place is not None and (queue, sent.place) not in record.dead:
            yield f"{sent} is neither handled from {queue} nor among its dead letters"
        missing[queue] += sent.sender == OUTBOX_SENDER
    for queue, count in (missing - record.unnamed).items():
        yield f"{count} messages from the Outbox to {queue} are missing"


@with_an_honest_broker
def an_expired_message_is_not_delivered(ledger: Ledger) -> Iterator[str]:
    """The broker dead-letters an expired message."""
    for batch in ledger.record(Expiries).delivered:
        yield f"batch {batch} was delivered after its time to live"


@breach_of(an_expired_message_is_never_dropped_silently)
def _dropped(ledger: Ledger) -> None:
    ledger.handled.pop()
    ledger.sent[1].excuse(_EXPIRED)
    ledger.record(Expiries).mortal.add((1, "bob"))


@breach_of(an_expired_message_is_not_delivered)
def _delivered_late(ledger: Ledger) -> None:
    ledger.record(Expiries).delivered.append("00")
