"""A hostile broker confirms batches that it drops, thins others, and lies about the queue.

The sender has no Outbox, so nothing is sent again: the receiver must report the loss.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from msgspec.structs import replace

import ciphermq
from ciphermq._common.clock import now_ms
from ciphermq.protocol import bitmap
from ciphermq.protocol.cmq2.frames import DeliverFrame, Error, Frame, List, Ok, PublishFrame
from ciphermq.protocol.envelope import read_header
from simulation.applications import Application
from simulation.broker import TappedConnection
from simulation.checkers import arrivals
from simulation.features.helpers._tricks import Tricks
from simulation.features.receiving.numbering import Gaps, Number
from simulation.ledger import Ledger, Sent
from simulation.plan import DIRECT_SENDER, Plan
from simulation.promises import breach_of, with_any_broker
from simulation.world import World
from support.security.sealing import open_batch


class Withheld(NamedTuple):
    """A message that the broker has kept from its receiver, whose stream was being watched."""

    sent: Sent
    number: Number
    together: tuple[int, ...]
    """The `Sent.number` of all messages of its batch."""


@dataclass
class Withholdings:
    """What the broker has withheld."""

    messages: list[Withheld] = field(default_factory=list)


class Withholding(Tricks):
    share = 0.25
    only_with = ("collecting", "crash-loops", "short-lives")
    faults = ("swallow-batch", "withhold-message")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._record = world.ledger.record(Withholdings)
        self._stored: bytes | None = None
        self._swallowed: set[bytes] = set()
        self._thinned: dict[bytes, int] = {}
        self._lie = self.choices.choice(("none", "busy", "others", "expiry", "refusal"))

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        # After a step of a clock, a receiver may take new messages for an earlier consumer's.
        faults = tuple(each for each in plan.faults if "clock" not in each.kind)
        plan = dataclasses.replace(plan, faults=faults, messages=max(plan.messages, 60))
        return plan.with_actors(DIRECT_SENDER).with_settings(numbering=True)

    def receiver_options(
        self, application: Application, queue: str, options: dict[str, Any]
    ) -> None:
        options |= {"on_gap": self._report, "whole_stream": True, "gap_timeout": 3}

    def _report(self, gap: ciphermq.MessageGap) -> None:
        self.world.happened("reported a gap", f"{gap.queue}: {gap.numbers}")
        self.world.ledger.record(Gaps).report(gap)

    # --- the broker -----------------------------------------------------------------------------

    def from_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, PublishFrame) and connection.client == DIRECT_SENDER:
            batch_id = read_header(frame.sealed).batch_id
            self._stored = self._stored or bytes(frame.sealed)
            watched = self._watched(frame.sealed)
            if watched and batch_id not in self._swallowed and self.plays("swallow-batch"):
                self._swallowed.add(batch_id)
                self._record.messages += watched
            if batch_id in self._swallowed:  # the real server confirms an old batch in its place
                return (replace(frame, sealed=self._stored),)
        return super().from_client(connection, frame)

    def to_client(self, connection: TappedConnection, frame: Frame) -> Iterable[Frame]:
        if isinstance(frame, DeliverFrame):
            return (self._thin(frame),)
        asked = self.question(connection, frame)
        if not (isinstance(frame, Ok) and isinstance(asked, List) and asked.exact):
            return (frame,)
        if self._lie == "refusal":
            return (Error(request=frame.request, code="access-refused"),)
        lies = {"busy": {"messages_ready": 1}, "others": {"switches": 99}, "expiry": {"ttl_ms": 1}}
        return (replace(frame, result=[row | lies.get(self._lie, {}) for row in frame.result]),)

    def _thin(self, frame: DeliverFrame) -> DeliverFrame:
        header = read_header(frame.sealed)
        live = bitmap.decode(frame.bitmap, header.count)
        if header.batch_id not in self._thinned and live.bit_count() > 1:
            watched = self._watched(frame.sealed)
            if watched and self.plays("withhold-message"):
                index = self.choices.choice(list(bitmap.indices(live)))
                self._thinned[header.batch_id] = 1 << index
                self._record.messages.append(watched[index])
        live = live & ~self._thinned.get(header.batch_id, 0) or live
        return replace(frame, bitmap=bitmap.encode(live, header.count))

    def _watched(self, sealed: Any) -> list[Withheld]:
        """A batch's messages, if its stream has reached a receiver that was running before.

        The real broker could not look inside: the record needs the numbers.
        """
        header, ledger = read_header(sealed), self.world.ledger
        queue = header.receivers[0].client
        if header.sender != DIRECT_SENDER or header.exchange or len(header.receivers) > 1:
            return []
        identity = self.world.identity(queue)
        messages = open_batch(
            sealed,
            receiver=queue,
            keyring=identity.keyring,
            verifier=identity.verifier,
            now_ms=now_ms(),
        ).messages
        batch = [sent for sent in map(ledger.origin, messages.payloads()) if sent is not None]
        here = [
            (sent, handled.at)
            for sent, handled in arrivals(ledger)
            if handled.queue == queue and sent.stream == batch[0].stream
        ]
        if messages.numbering is None or not any(
            here[0][1] + 0.1 < sent.at and sent.number < batch[0].number for sent, _ in here
        ):
            return []
        stream, first = messages.numbering.stream.hex(), messages.numbering.runs[0].first
        together = tuple(sent.number for sent in batch)
        return [
            Withheld(sent, (queue, stream, first + index), together)
            for index, sent in enumerate(batch)
        ]

    def unfinished(self) -> Iterable[str]:
        return a_withheld_message_is_delivered_in_the_end_or_reported(self.world.ledger)


@with_any_broker
def a_withheld_message_is_delivered_in_the_end_or_reported(ledger: Ledger) -> Iterator[str]:
    """A stream's tail is exempt: there, nothing sent after the message's confirm ever arrives."""
    reported = ledger.record(Gaps).reported
    for sent, number, together in ledger.record(Withholdings).messages:
        arrived = [each for each, handled in arrivals(ledger) if handled.queue == number[0]]
        if number in reported or any(each is sent for each in arrived):
            continue
        confirmed = sent.answered_at if sent.outcome == "confirmed" else float("inf")
        for each in arrived:
            if each.number in together or (each.stream == sent.stream and each.at > confirmed):
                yield f"{sent} was withheld and not reported, although {each} has arrived"
                break


@breach_of(a_withheld_message_is_delivered_in_the_end_or_reported)
def _thinned_unnoticed(ledger: Ledger) -> None:
    third = ledger.new("alice", ("bob",), 8, "one stream")
    ledger.record(Withholdings).messages.append(Withheld(third, ("bob", "s", 3), (1, 2)))
