"""The applications that send: through an Outbox, and directly."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from functools import partial
from typing import Any, Final

import ciphermq
from ciphermq.errors import (
    BatchTooLarge,
    CipherMQError,
    KeyRecordError,
    Refused,
    StoreError,
    UsageError,
    WaitTimeout,
)
from ciphermq.protocol.ids import parse_message_id
from simulation.applications import Application, idle
from simulation.features.helpers._queues import until_answered
from simulation.ledger import Route, Sent
from simulation.world import World

_NOT_STORED: Final = (Refused, KeyRecordError, BatchTooLarge)
_SAYS_NOT_STORED: Final = re.compile(r"\(not (sent|taken)\)|was not stored")


class SendingApplication(Application):
    """Makes up messages, and records what becomes of them."""

    def __init__(self, world: World, name: str, identity: str | None = None) -> None:
        super().__init__(world, name, identity)
        self.finished = False
        """Whether this life has sent all that it will, and knows every outcome."""

    def unfinished(self) -> str | None:
        return None if self.finished else f"{self.name} is still sending"

    def new(self, queues: tuple[str, ...], stream: str | None, route: Route | None = None) -> Sent:
        """Make up a message, which the features may change."""
        size = self.choices.choice((8, 8, 200, 3000))
        sent = self.world.ledger.new(self.identity, queues, size, stream)
        sent.route, sent.at = route, self.world.scheduler.now
        for feature in self.world.features:
            feature.sending(self, sent)
        self.world.timeline.note(f"sends {sent}")
        return sent

    def new_on(self, route: Route, stream: str) -> Sent:
        """Make up a message for a route. Order holds among those with equal `stream` on it."""
        return self.new(route.queues or route.to, f"{self.name} {stream} {route}", route)

    def sender_on(self, client: ciphermq.Client, route: Route) -> ciphermq.Sender:
        """A sender for a route."""
        return client.sender(
            route.to,
            exchange=route.exchange,
            routing_key=route.routing_key,
            batch_bytes=self.settings.batch_bytes,
        )

    async def post(self, sender: ciphermq.Sender, sent: Sent) -> asyncio.Future[str]:
        """Hand a message over. Its outcome is recorded when it is known."""
        try:
            answer = await sender.post(sent.payload, headers=sent.headers, **sent.options)
        except (Refused, WaitTimeout) as error:  # the buffer has stayed full
            sent.outcome, sent.answered_at = "not stored", self.world.scheduler.now
            self.world.happened("not queued", f"{sent}: {error!r}")
            answer = asyncio.get_running_loop().create_future()
            answer.cancel()
            return answer
        answer.add_done_callback(partial(self.answered, sent))
        for feature in self.world.features:
            feature.posted(sent, answer)
        return answer

    def answered(self, sent: Sent, answer: asyncio.Future[Any]) -> None:
        """Record the outcome of a send."""
        sent.answered_at = self.world.scheduler.now
        if answer.cancelled():
            self.world.happened("send cancelled", str(sent))
        elif (error := answer.exception()) is None:
            sent.outcome = "confirmed"
            sent.place = parse_message_id(answer.result())
            self.world.ledger.batch_ids[sent.number] = sent.place[0]
            self.world.happened("confirmed", str(sent))
        elif isinstance(error, _NOT_STORED) or _SAYS_NOT_STORED.search(str(error)):
            sent.outcome = "not stored"
            self.world.happened("not stored", f"{sent}: {error!r}")
        elif isinstance(error, CipherMQError) and not isinstance(error, UsageError):
            self.world.happened("may be stored", f"{sent}: {error!r}")
        else:
            self.world.unexpected(error)


class OutboxSender(SendingApplication):
    """Commits messages to an Outbox, and relays them."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.path = world.directory / f"{name}.outbox"
        self.drains = self.choices.random() < 0.25
        """Whether it calls `drain` now and then, instead of running a relay."""
        self._waits = self.choices.choice((0, 0, 0.3))
        """The share of its commits after which it waits for the relay."""
        self.is_plaintext = world.scheduler.random("plaintext Outbox").random() < 0.2
        """Whether the Outbox has no identity, unless a feature gives it one."""

    def open_outbox(self) -> ciphermq.Outbox:
        """Open the Outbox with the features' options, or else with the default receipts."""
        options: dict[str, Any] = {}
        for feature in self.world.features:
            feature.outbox_options(options)
        if not options and self.is_plaintext:
            return ciphermq.Outbox(self.path, plaintext=True)
        identity = self.world.deployment.identity(self.identity)
        return ciphermq.Outbox(self.path, **{"identity": identity, **options})

    async def work(self) -> None:
        self.finished = False
        with self.open_outbox() as outbox:
            async with self.with_features() as client:
                while self.world.busy and self.drains:
                    count = self._commit(outbox)
                    with suppress(Refused, StoreError, WaitTimeout):
                        await client.drain(outbox, limit=self.choices.choice((0.01, 0.2, 2)))
                        self._check_drained(outbox)
                    await self.pause(count)
                async with client.relay(outbox) as relay:
                    while self.world.busy:
                        count = self._commit(outbox)
                        if self.choices.random() < self._waits:
                            with suppress(Refused, WaitTimeout):
                                await relay.drained(0.2)
                                self._check_drained(outbox)
                        await self.pause(count)
                    # `drained` ends at the confirm, so the relay must first see the broker's store.
                    await until_answered(lambda: anext(client.rows("queues"), None))
                    await relay.drained()
                    self._check_drained(outbox)
                    for feature in self.world.features:
                        feature.outbox_emptied(outbox)
        self.finished = True
        await idle()

    def _check_drained(self, outbox: ciphermq.Outbox) -> None:
        if left := outbox.promised:
            self.world.ledger.left_in_outbox.append(left)

    def _commit(self, outbox: ciphermq.Outbox) -> int:
        route = self.choices.choice(self.world.routes)
        added = [self.new_on(route, "") for _ in range(self.choices.randint(1, 4))]
        with outbox.transaction():
            message_ids = [
                outbox.add(
                    sent.payload,
                    to=route.to,
                    exchange=route.exchange,
                    routing_key=route.routing_key,
                    headers=sent.headers,
                    **sent.options,
                )
                for sent in added
            ]
        for sent, message_id in zip(added, message_ids, strict=True):
            sent.outcome = "confirmed"
            for feature in self.world.features:
                feature.committed(outbox, sent, message_id)
        return len(added)


class DirectSender(SendingApplication):
    """Sends without an Outbox."""

    _lives = 0

    async def work(self) -> None:
        self.finished = False
        self._lives += 1
        async with self.with_features() as client:
            senders = {route: self.sender_on(client, route) for route in self.world.routes}
            answers = []
            while self.world.busy:
                route, count = self.choices.choice(self.world.routes), self.choices.randint(1, 5)
                for _ in range(count):
                    sent = self.new_on(route, f"life {self._lives}")
                    answers.append(await self.post(senders[route], sent))
                    await asyncio.sleep(self.choices.choice((0, 0.001)))
                await self.pause(count)
            if answers:
                await asyncio.wait(answers)
        self.finished = True
        await idle()
