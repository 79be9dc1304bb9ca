"""Some payloads go in chunks: from memory, or from a file, whose upload a later life resumes."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import ciphermq
from ciphermq._common.limits import MIB
from ciphermq.protocol import payload
from ciphermq.protocol.ids import parse_message_id
from ciphermq.server.engine.embedded import EmbeddedEngine
from simulation.applications import Application
from simulation.checkers import order_holds_for_one_sender_queue_and_consumer
from simulation.features import Feature
from simulation.ledger import Ledger, Sent
from simulation.plan import DIRECT_SENDER, RECEIVERS, Plan
from simulation.promises import breach_of, excuse, with_an_honest_broker
from simulation.senders import DirectSender

_OVERTAKEN: Final = excuse(
    order_holds_for_one_sender_queue_and_consumer,
    "docs/services/order.md",
    "What reorders a queue",
)


@dataclass
class ChunkQueues:
    """What the broker has at the end."""

    payloads: list[int] = field(default_factory=list)
    """The ids of the payloads whose chunks it has."""
    waiting: set[bytes] = field(default_factory=set)
    """The ids of the batches in its queues."""


class LargePayloads(Feature):
    share = 0.06
    _left = 1
    _in_file: Sent | None = None

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        return plan.with_actors(DIRECT_SENDER, RECEIVERS[0])

    def prepare(self) -> None:
        self._way = self.choices.choice(("memory", "memory", "file"))
        self._in_files = self.choices.random() < 0.3 and not self.world.plan.settings.store_payloads
        # The checker of dead letters counts all nacks.
        self._requeues = (
            self.choices.random() < 0.3 and "dead-letters" not in self.world.plan.features
        )

    def _size(self) -> int:
        self.world.timeline.counts["large"] += 1
        return self.choices.choice((9 * MIB // 8, 9 * MIB // 8, 17 * MIB // 8))

    def receiver_options(
        self, application: Application, queue: str, options: dict[str, Any]
    ) -> None:
        if self._in_files:
            options["max_payload"] = MIB

    def sending(self, application: Application, sent: Sent) -> None:
        if (
            self._way == "memory"
            and application.name == DIRECT_SENDER
            and self._left
            and self.chance(0.25)
        ):
            self._left -= self.choices.random() < 0.7
            sent.resize(self._size())
            sent.excuse(_OVERTAKEN)

    async def handling(
        self, application: Application, message: ciphermq.Message, sent: Sent | None
    ) -> bool:
        if sent is None or len(sent.payload) < MIB or not self._requeues:
            return False
        self._requeues = False
        self.world.happened("requeues a large payload", str(sent))
        self.choices.choice((message.nack, message.release, partial(message.nack, delay=0)))()
        return True

    async def beside(self, application: Application, client: ciphermq.Client) -> None:
        if self._way != "file" or not isinstance(application, DirectSender):
            return
        route, path = self.world.routes[0], self.world.directory / "scan"
        if self._in_file is None:
            await asyncio.sleep(self.choices.uniform(0, self.world.plan.seconds / 2))
            self._in_file = self.world.ledger.new(DIRECT_SENDER, route.to, self._size(), None)
            # The file is the workload's input, so a simulated power cut must not tear it. The
            # simulation's file faults wrap `Path.open`, but not the built-in function.
            with open(path, "wb") as file:  # noqa: PTH123
                file.write(self._in_file.payload)
        if (sent := self._in_file).answered_at == math.inf:  # no life has learnt the outcome
            sender = application.sender_on(client, route)
            sent.place = parse_message_id(await sender.send_file(path, headers=sent.headers))
            sent.outcome, sent.answered_at = "confirmed", self.world.scheduler.now
            self.world.ledger.batch_ids[sent.number] = sent.place[0]
            self.world.happened("sent a file", str(sent))

    async def conclude(self) -> None:
        def look(engine: EmbeddedEngine) -> None:
            record = self.world.ledger.record(ChunkQueues)
            for name in engine.queue_names():
                if (found := payload.parse_queue(name)) is not None:
                    record.payloads.append(found[1])
                else:
                    record.waiting.update(
                        each.batch_id for each in engine.peek_in_memory(name, batches=100)
                    )

        await asyncio.sleep(2)
        self.world.broker.soon(look)
        await asyncio.sleep(0.001)


@with_an_honest_broker
def chunks_are_deleted_when_their_message_is_in_no_queue(ledger: Ledger) -> Iterator[str]:
    """Only a payload whose message was never confirmed may stay for some days."""
    record = ledger.record(ChunkQueues)
    for number, batch_id in ledger.batch_ids.items():
        for each in record.payloads if batch_id not in record.waiting else ():
            if payload.batch_id(each, 0, 0)[6:] == batch_id[6:]:
                yield f"the broker still has the chunks of {ledger.sent[number]}"


@breach_of(chunks_are_deleted_when_their_message_is_in_no_queue)
def _chunks_stay(ledger: Ledger) -> None:
    ledger.record(ChunkQueues).payloads.append(7)
    ledger.batch_ids[0] = payload.batch_id(7, 0, 1)
