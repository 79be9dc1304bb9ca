"""The Outbox is encrypted, and keeps each message until its receipt has come."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

import ciphermq
from simulation.applications import Application
from simulation.checkers import a_confirmed_message_is_not_lost, arrivals
from simulation.features import Feature
from simulation.ledger import Ledger, Sent
from simulation.plan import OUTBOX_SENDER, RECEIVERS, Plan
from simulation.promises import breach_of, excuse, with_an_honest_broker, with_any_broker
from simulation.world import World

_CANCELLED: Final = excuse(
    a_confirmed_message_is_not_lost,
    "docs/runbooks/outbox.md",
    "Failed messages",
)


@dataclass
class Outcomes:
    """What the Outbox has said of its messages, by their numbers."""

    ids: dict[int, str] = field(default_factory=dict)
    seen_ids: list[tuple[int, str]] = field(default_factory=list)
    """The ids under which receivers got them."""
    states: dict[int, str] = field(default_factory=dict)
    """The status of each, once the Outbox was empty."""
    reported: dict[str, str] = field(default_factory=dict)
    """The code of each id in `Outbox.failed`."""
    cancelled: set[int] = field(default_factory=set)


class WithReceipts(Feature):
    share = 0.08
    only_with = (
        *("backpressure", "competing", "crash-loops", "delays", "lost-batches", "lost-broker"),
        *("nacks", "new-keys", "plain-acks", "relays", "renewals", "short-dedup", "slow-handlers"),
        *("at-least-once", "retry-queues", "settlements", "upkeep", "worker-pools"),
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._record = world.ledger.record(Outcomes)
        self._lossy = world.plan.hostile or "lost-broker" in world.plan.features
        self.policy = ciphermq.Receipts(
            resend_after=self.choices.choice((0.1, 0.4, 1)), max_attempts=1000
        )

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        return plan.with_actors(OUTBOX_SENDER, RECEIVERS[0])

    async def set_up(self) -> None:
        self.world.routes = [route for route in self.world.routes if not route.exchange]

    def outbox_options(self, options: dict[str, Any]) -> None:
        options.update(identity=self.world.deployment.identity(OUTBOX_SENDER), receipts=self.policy)

    def sending(self, application: Application, sent: Sent) -> None:
        if application.name == OUTBOX_SENDER and self._lossy:
            sent.stream = None  # what is sent again comes later

    def committed(self, outbox: ciphermq.Outbox, sent: Sent, message_id: str | None) -> None:
        assert message_id is not None
        self._record.ids[sent.number] = message_id
        if self.chance(0.05):
            number = self.choices.choice(list(self._record.ids))
            if outbox.cancel(self._record.ids[number]):
                self._record.cancelled.add(number)
                self.world.ledger.sent[number].excuse(_CANCELLED)
                self.world.happened("cancelled in the Outbox", str(self.world.ledger.sent[number]))

    async def handled(self, application: Application, message: ciphermq.Message) -> None:
        if (sent := self.world.ledger.origin(message.payload)) and sent.sender == OUTBOX_SENDER:
            self._record.seen_ids.append((sent.number, message.id))

    def outbox_emptied(self, outbox: ciphermq.Outbox) -> None:
        record = self._record
        record.reported = {each: row.code for row in outbox.failed() for each in row.message_ids}
        record.states = {number: outbox.state(each).status for number, each in record.ids.items()}
        for status in record.states.values():
            self.world.timeline.counts[f"in the end {status}"] += 1


def _handled(ledger: Ledger) -> set[tuple[int, str]]:
    return {(sent.number, each.queue) for sent, each in arrivals(ledger)}


@with_any_broker
def a_message_is_done_only_if_its_receivers_have_committed_it(ledger: Ledger) -> Iterator[str]:
    """No broker can make a receipt, and a receiver returns none too early."""
    handled = _handled(ledger)
    for number, status in ledger.record(Outcomes).states.items():
        sent = ledger.sent[number]
        if status == "done" and any((number, queue) not in handled for queue in sent.queues):
            yield f"{sent} counts as done, and was not handled"


@with_any_broker
def every_withheld_message_is_delivered_in_the_end_or_reported(ledger: Ledger) -> Iterator[str]:
    """A message leaves the Outbox only by its receipts, or into `Outbox.failed`."""
    record = ledger.record(Outcomes)
    for number, status in record.states.items():
        if status != "done" and record.ids[number] not in record.reported:
            yield f"{ledger.sent[number]} is {status}, and not among the failed messages"


@with_any_broker
def a_message_keeps_its_id_in_every_batch(ledger: Ledger) -> Iterator[str]:
    """Every copy of a message has the id that `add` returned."""
    record = ledger.record(Outcomes)
    for number, message_id in record.seen_ids:
        if record.ids.get(number) != message_id:
            yield f"{ledger.sent[number]} came as {message_id}, not as {record.ids.get(number)}"


@with_an_honest_broker
def no_message_is_reported_without_a_cause(ledger: Ledger) -> Iterator[str]:
    """Even the loss of all the broker's data is no cause to report a message as failed."""
    record = ledger.record(Outcomes)
    for number, message_id in record.ids.items():
        if message_id in record.reported and number not in record.cancelled:
            yield f"{ledger.sent[number]} has failed: {record.reported[message_id]}"


@breach_of(a_message_is_done_only_if_its_receivers_have_committed_it)
def _done_too_early(ledger: Ledger) -> None:
    ledger.record(Outcomes).states[ledger.new("alice", ("bob",), 8, None).number] = "done"


@breach_of(every_withheld_message_is_delivered_in_the_end_or_reported)
def _vanished(ledger: Ledger) -> None:
    ledger.record(Outcomes).ids[0] = "id"
    ledger.record(Outcomes).states[0] = "unknown"


@breach_of(a_message_keeps_its_id_in_every_batch)
def _under_another_id(ledger: Ledger) -> None:
    ledger.record(Outcomes).ids[0] = "id"
    ledger.record(Outcomes).seen_ids.append((0, "another"))


@breach_of(no_message_is_reported_without_a_cause)
def _false_alarm(ledger: Ledger) -> None:
    ledger.record(Outcomes).ids[0] = "id"
    ledger.record(Outcomes).reported["id"] = "no-receipt"
