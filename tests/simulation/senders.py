"""The applications that send: through an Outbox, directly, and as the owner of a group."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any, Final

import ciphermq
from ciphermq._common.limits import MIB
from ciphermq.errors import BatchTooLarge, CipherMQError, KeyRecordError, Refused
from ciphermq.protocol.ids import parse_message_id
from simulation.applications import Application, idle
from simulation.ledger import Sent
from simulation.plan import EXCHANGE, GROUP, RECEIVERS
from simulation.world import World

_ROUTES: Final[tuple[tuple[tuple[str, ...], str], ...]] = (
    *(((name,), "") for name in RECEIVERS),
    (RECEIVERS, ""),
    (RECEIVERS, EXCHANGE),
)
"""Receivers, and the exchange."""
_NOT_STORED: Final = (Refused, KeyRecordError, BatchTooLarge)
_MOST_LARGE: Final = 2


class _Sending(Application):
    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.finished = False
        """Whether this life has sent all that it will, and knows every outcome."""

    def unfinished(self) -> str | None:
        return None if self.finished else f"{self.name} is still sending"

    def new(self, queues: tuple[str, ...], stream: str | None, size: int | None = None) -> Sent:
        """Make up a message."""
        size = self.choices.choice((8, 8, 200, 3000)) if size is None else size
        sent = self.world.ledger.new(self.name, queues, size, stream)
        self.world.timeline.note(f"sends {sent}")
        return sent

    def delay_of(self, sent: Sent) -> float | None:
        """Choose whether a message is delayed."""
        if not self.uses("delays", 0.15):
            return None
        delay = self.choices.uniform(0.1, 4)
        sent.stream = None
        if all(fault.kind != "clock-step" for fault in self.world.plan.faults):
            sent.due = self.world.scheduler.now + delay - 0.005  # times are whole milliseconds
        self.world.timeline.counts["delayed"] += 1
        return delay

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


class OutboxSender(_Sending):
    """Commits messages to an Outbox, and relays them."""

    async def work(self) -> None:
        self.finished = False
        with ciphermq.Outbox(self.world.directory / f"{self.name}.outbox") as outbox:
            async with self.connected() as client, client.relay(outbox) as relay:
                while self.world.busy:
                    self._commit(outbox)
                    await self.pause()
                await relay.drained()
        self.finished = True
        await idle()

    def _commit(self, outbox: ciphermq.Outbox) -> None:
        to, exchange = self.choices.choice(_ROUTES)
        with outbox.transaction():
            for _ in range(self.choices.randint(1, 4)):
                sent = self.new(to, f"{self.name} {to} {exchange}")
                delay = self.delay_of(sent)
                outbox.add(
                    sent.payload, to=to, exchange=exchange, headers=sent.headers, delay=delay
                )
                sent.outcome = "confirmed"


class DirectSender(_Sending):
    """Sends without an Outbox, cancels some sends, and makes requests."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self._lives = self._large = 0

    async def work(self) -> None:
        self.finished = False
        self._lives += 1
        async with self.connected() as client, asyncio.TaskGroup() as requests:
            batch_bytes = self.settings.batch_bytes
            senders = [client.sender(to, exchange=x, batch_bytes=batch_bytes) for to, x in _ROUTES]
            answers = []
            while self.world.busy:
                route = self.choices.randrange(len(_ROUTES))
                for _ in range(self.choices.randint(1, 5)):
                    answers.append(await self._post(senders[route], route))
                    await asyncio.sleep(self.choices.choice((0, 0.001)))
                if self.uses("requests", 0.3):
                    requests.create_task(self._ask(client))
                await self.pause()
            if answers:
                await asyncio.wait(answers)
        self.finished = True
        await idle()

    async def _post(self, sender: ciphermq.Sender, route: int) -> asyncio.Future[str]:
        to = _ROUTES[route][0]
        if self._large < _MOST_LARGE and self.uses("large", 0.05):
            self._large += 1
            self.world.timeline.counts["large"] += 1
            sent = self.new(to, None, self.choices.randrange(MIB, 5 * MIB // 2))
        else:
            sent = self.new(to, f"{self.name} {self._lives} {route}")
        answer = await sender.post(sent.payload, headers=sent.headers, delay=self.delay_of(sent))
        answer.add_done_callback(partial(self.answered, sent))
        if self.uses("cancels", 0.2):
            asyncio.get_running_loop().call_later(self.choices.expovariate(200), answer.cancel)
        return answer

    async def _ask(self, client: ciphermq.Client) -> None:
        to = self.choices.choice(RECEIVERS)
        sent = self.new((to,), None)
        with suppress(CipherMQError):
            reply = await client.request(to, sent.payload, headers=sent.headers, timeout=3)
            self.world.ledger.replies.append((sent, reply.sender, bytes(reply.payload)))
            self.world.happened("got a reply", str(sent))


class RevokedSender(_Sending):
    """Goes on sending after its certificate is revoked."""

    def unfinished(self) -> str | None:
        return None

    async def work(self) -> None:
        if not self.world.busy:
            await idle()
        async with self.connected() as client:
            sender = client.sender(RECEIVERS[0])
            while self.world.busy:
                sent = self.new(RECEIVERS[:1], None)
                sent.after_revocation = self.world.revoked
                answer = await sender.post(sent.payload, headers=sent.headers)
                answer.add_done_callback(partial(self.answered, sent))
                await self.pause()


class GroupOwner(_Sending):
    """Sends to its group, and removes a member on the way."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self._removing = False
        self._removed: str | None = None

    async def work(self) -> None:
        self.finished = False
        async with self.connected() as client:
            sender = client.sender(GROUP)
            while self.world.busy:
                if self._removed is None and (self._removing or self.choices.random() < 0.1):
                    await self._remove(client, RECEIVERS[-1])
                sent = self.new((GROUP,), None)
                sent.excluded = self._removed
                answer = await sender.post(sent.payload, headers=sent.headers)
                answer.add_done_callback(partial(self.answered, sent))
                await asyncio.wait([answer])
                await self.pause()
        self.finished = True
        await idle()

    async def _remove(self, client: ciphermq.Client, member: str) -> None:
        self._removing = True
        await client.groups.remove(GROUP, member)
        self._removed = member
        self.world.happened("removed a member")
