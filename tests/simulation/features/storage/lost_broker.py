"""The broker loses all its data. Clients bring back their keys and what they have declared."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

import ciphermq
from ciphermq.errors import CipherMQError, UnknownReceiver, Unroutable
from ciphermq.server.engine.embedded import EmbeddedEngine
from ciphermq.server.server import Server
from simulation.applications import Application
from simulation.features import Feature
from simulation.features.helpers._queues import connected_under_faults, until_answered
from simulation.features.helpers._store_loss import LOST, OVERTAKEN, StoreLosses, lose_store
from simulation.ledger import Ledger, Route, Sent
from simulation.plan import EXCHANGE, OUTBOX_SENDER
from simulation.promises import breach_of, with_an_honest_broker
from simulation.receivers import InboxReceiver
from simulation.senders import OutboxSender

_SQUATTER: Final = "mallory"


class LostBroker(Feature):
    share = 0.06
    broker = "honest"
    faults = ("lost-store",)
    # The others rely on what the operator has declared, or on the broker's memory of batches.
    only_with = (
        *("at-least-once", "bulk", "cancels", "new-keys", "receipts", "relays", "renewals"),
        *("slow-handlers", "worker-pools"),
    )
    _server: Server | None = None

    def identities(self) -> Iterable[str]:
        return (_SQUATTER,)

    def prepare(self) -> None:
        self._record = self.world.ledger.record(StoreLosses)
        self._with_list = self.choices.random() < 0.7

    async def set_up(self) -> None:
        # An exchange routes only to the subscribers that are back.
        self.world.routes[:] = [each for each in self.world.routes if each.exchange != EXCHANGE]
        for name in self.world.plan.receivers:
            async with Application(self.world, name).connected() as client:
                await client.declare_queue(_queue(name), max_tries=99)
            self.world.queues.append(_queue(name))
            self.world.routes.append(Route((name,), "", _queue(name), (_queue(name),)))

    async def beside(self, application: Application, client: ciphermq.Client) -> None:
        """Each life declares once. After that only the client itself can."""
        if isinstance(application, InboxReceiver):
            queue = _queue(application.identity)
            await until_answered(partial(client.declare_queue, queue, max_tries=99))
            await until_answered(partial(client.declare_exchange, queue, "fanout"))
            await until_answered(partial(client.bind, queue, queue))
            await application.consume(client, queue)

    def broker_started(self, server: Server, engine: EmbeddedEngine) -> None:
        self._server = server

    def inject(self, kind: str, choices: random.Random) -> None:
        if self._server is not None and self.world.broker.engine is not None:
            lose_store(self.world, self._server, with_list=self._with_list)

    async def operate(self) -> None:
        """Another client tries to take the inboxes' names."""
        async with connected_under_faults(self.world, _SQUATTER) as client:
            deadline = self.world.scheduler.now + self.world.plan.seconds
            while self.world.scheduler.now < deadline:
                with suppress(CipherMQError):
                    await client.declare_queue(
                        name := self.choices.choice(self.world.plan.receivers)
                    )
                    self.world.happened("took an inbox's name", name)
                    if self._with_list:
                        self._record.taken.append(name)
                await asyncio.sleep(0.1)

    def posted(self, sent: Sent, answer: asyncio.Future[str]) -> None:
        def answered(_: object) -> None:
            error = None if answer.cancelled() else answer.exception()
            if isinstance(error, UnknownReceiver | Unroutable):
                self._record.refused.append(f"{sent} did not wait: {error!r}")

        answer.add_done_callback(answered)

    def unfinished(self) -> Iterable[str]:
        if (engine := self.world.broker.engine) is None:
            return
        bound = [each.queue for each in engine.bindings()]
        for name in self.world.plan.receivers:
            inbox, queue = engine.queue(name), engine.queue(_queue(name))
            if not (inbox and inbox.spec.inbox and inbox.consumers):
                yield f"{name} doesn't consume its inbox"
            if not (queue and queue.spec.max_tries == 99 and _queue(name) in bound):
                yield f"{name} has not declared and bound its queue"

    def finish(self) -> None:
        last = max(self._record.times, default=None)
        sender = self.world.applications.get(OUTBOX_SENDER)
        is_encrypted = isinstance(sender, OutboxSender) and not sender.is_plaintext
        resends = is_encrypted or "receipts" in self.world.plan.features
        for sent in self.world.ledger.sent:
            if last is not None and sent.at <= last:
                sent.excuse(OVERTAKEN)
                if sent.sender != OUTBOX_SENDER or not resends:
                    sent.excuse(LOST)


def _queue(receiver: str) -> str:
    return f"{receiver}.jobs"


@with_an_honest_broker
def a_client_cant_take_anothers_names_after_a_start_from_nothing(ledger: Ledger) -> Iterator[str]:
    """The promise covers the names in the broker's list."""
    for name in ledger.record(StoreLosses).taken:
        yield f"{_SQUATTER} has declared {name}"


@with_an_honest_broker
def a_sender_waits_for_a_receiver_that_is_not_back(ledger: Ledger) -> Iterator[str]:
    """A sender gets neither `UnknownReceiver` nor `Unroutable` after a start from nothing."""
    yield from ledger.record(StoreLosses).refused


@breach_of(a_client_cant_take_anothers_names_after_a_start_from_nothing)
def _taken(ledger: Ledger) -> None:
    ledger.record(StoreLosses).taken.append("bob")


@breach_of(a_sender_waits_for_a_receiver_that_is_not_back)
def _refused(ledger: Ledger) -> None:
    ledger.record(StoreLosses).refused.append("message 0 did not wait")
