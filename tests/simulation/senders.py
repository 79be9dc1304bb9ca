"""The applications that send: through an Outbox, and directly."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Final

import ciphermq
from ciphermq.errors import BatchTooLarge, CipherMQError, KeyRecordError, Refused
from ciphermq.protocol.ids import parse_message_id
from simulation.applications import Application, idle
from simulation.ledger import Sent
from simulation.plan import EXCHANGE
from simulation.world import World

_NOT_STORED: Final = (Refused, KeyRecordError, BatchTooLarge)


class SendingApplication(Application):
    """Makes up messages, and records what becomes of them."""

    def __init__(self, world: World, name: str, identity: str | None = None) -> None:
        super().__init__(world, name, identity)
        self.finished = False
        """Whether this life has sent all that it will, and knows every outcome."""
        receivers = world.plan.receivers
        routes = [*(((each,), "") for each in receivers), (receivers, ""), (receivers, EXCHANGE)]
        self.routes = list(dict.fromkeys(routes))
        """Receivers, and the exchange."""

    def unfinished(self) -> str | None:
        return None if self.finished else f"{self.name} is still sending"

    def new(self, queues: tuple[str, ...], stream: str | None) -> Sent:
        """Make up a message, which the features may change."""
        size = self.choices.choice((8, 8, 200, 3000))
        sent = self.world.ledger.new(self.identity, queues, size, stream)
        for feature in self.world.features:
            feature.sending(self, sent)
        self.world.timeline.note(f"sends {sent}")
        return sent

    async def post(self, sender: ciphermq.Sender, sent: Sent) -> asyncio.Future[str]:
        """Hand a message over. Its outcome is recorded when it is known."""
        answer = await sender.post(sent.payload, headers=sent.headers, **sent.options)
        answer.add_done_callback(partial(self.answered, sent))
        for feature in self.world.features:
            feature.posted(sent, answer)
        return answer

    def answered(self, sent: Sent, answer: asyncio.Future[Any]) -> None:
        """Record the outcome of a send."""
        if answer.cancelled():
            self.world.happened("send cancelled", str(sent))
        elif (error := answer.exception()) is None:
            sent.outcome = "confirmed"
            self.world.ledger.batch_ids[sent.number] = parse_message_id(answer.result())[0]
            self.world.happened("confirmed", str(sent))
        elif isinstance(error, _NOT_STORED):
            sent.outcome = "not stored"
            self.world.happened("not stored", f"{sent}: {error!r}")
        elif isinstance(error, CipherMQError):
            self.world.happened("may be stored", f"{sent}: {error!r}")
        else:
            self.world.unexpected(error)


class OutboxSender(SendingApplication):
    """Commits messages to an Outbox, and relays them."""

    async def work(self) -> None:
        self.finished = False
        with ciphermq.Outbox(self.world.directory / f"{self.name}.outbox") as outbox:
            async with self.with_features() as client, client.relay(outbox) as relay:
                while self.world.busy:
                    await self.pause(self._commit(outbox))
                await relay.drained()
        self.finished = True
        await idle()

    def _commit(self, outbox: ciphermq.Outbox) -> int:
        to, exchange = self.choices.choice(self.routes)
        stream = f"{self.name} {to} {exchange}"
        added = [self.new(to, stream) for _ in range(self.choices.randint(1, 4))]
        with outbox.transaction():
            for sent in added:
                outbox.add(
                    sent.payload, to=to, exchange=exchange, headers=sent.headers, **sent.options
                )
        for sent in added:
            sent.outcome = "confirmed"
        return len(added)


class DirectSender(SendingApplication):
    """Sends without an Outbox."""

    _lives = 0

    async def work(self) -> None:
        self.finished = False
        self._lives += 1
        async with self.with_features() as client:
            size = self.settings.batch_bytes
            senders = [client.sender(to, exchange=x, batch_bytes=size) for to, x in self.routes]
            answers = []
            while self.world.busy:
                route, count = self.choices.randrange(len(senders)), self.choices.randint(1, 5)
                for _ in range(count):
                    sent = self.new(self.routes[route][0], f"{self.name} {self._lives} {route}")
                    answers.append(await self.post(senders[route], sent))
                    await asyncio.sleep(self.choices.choice((0, 0.001)))
                await self.pause(count)
            if answers:
                await asyncio.wait(answers)
        self.finished = True
        await idle()
