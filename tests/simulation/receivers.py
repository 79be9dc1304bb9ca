"""The application that receives: it commits each message's effect with an Inbox."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

import ciphermq
from ciphermq._common.limits import NACK_BACKOFF_INITIAL, NACK_BACKOFF_MAX
from ciphermq.errors import AlreadyDone, PartlyDone, Requeue
from simulation.applications import Application
from simulation.ledger import Handled
from simulation.plan import EXCHANGE
from simulation.world import World

_QUIET: Final = 3.0
"""Seconds without work, after which an Inbox holds no stored messages but those in a back-off."""


class HandlerFailed(Exception):
    """What a feature raises in `handling`, in the styles "handler" and "loop"."""


class InboxReceiver(Application):
    """Consumes its inbox queue, and those that features give it, in one of the guide's ways."""

    def __init__(self, world: World, name: str, identity: str | None = None) -> None:
        super().__init__(world, name, identity)
        self.style = self.choices.choice(("handler", "loop", "batches", "next", "next_batch"))
        """Or "collect"; or "fetch", which has no Inbox."""
        self.concurrency = 1
        """How many handlers run at a time, in the style "handler"."""
        self.uses_transactions = True
        """Otherwise an ack alone tells the Inbox that a message is done."""
        self.receivers: dict[str, ciphermq.Receiver] = {}
        """The latest one of each queue."""
        self.inbox: ciphermq.Inbox
        self._limit = self.choices.choice((None, None, None, 2, 7))
        self._work_time = self.choices.choice((0, 0.002, 0.05))
        self._last_active = 0.0
        self._working = 0
        self._is_connecting = False
        self._deliveries: Counter[tuple[str, str]] = Counter()
        """By queue and id, for the messages that have had no effect yet."""

    def unfinished(self) -> str | None:
        quiet = 0.25
        if self.settings.store_payloads:
            backoff = NACK_BACKOFF_INITIAL * 2 ** (max(self._deliveries.values(), default=0) - 1)
            quiet = max(_QUIET, 1 + min(backoff, NACK_BACKOFF_MAX))
            if self._is_connecting:
                # The Inbox's stored messages are handled only once the client has connected, and
                # an attempt to reach a crashed machine ends only with its timeout.
                link = self.settings.link
                quiet += link.connect_timeout + link.handshake_timeout
        if self._working or self.world.scheduler.now - self._last_active < quiet:
            return f"{self.name} is still working, or keeps restarting"
        return None

    def reset(self) -> None:
        """Begin a life: the handlers of a killed one never end."""
        self._last_active, self._working = self.world.scheduler.now, 0

    async def work(self) -> None:
        self.reset()
        path = self.world.directory / f"{self.identity}.inbox"
        with ciphermq.Inbox(path, store_payloads=self.settings.store_payloads) as self.inbox:
            self._is_connecting = True
            async with self.with_features() as client:
                self._is_connecting, self._last_active = False, self.world.scheduler.now
                await self.consume(client, self.identity)

    async def consume(
        self, client: ciphermq.Client, queue: str, subscription: tuple[str, str] | None = None
    ) -> None:
        """Handle the messages of a queue, for as long as this life lasts.

        `subscription`: the exchange and the routing key to subscribe to.
        """
        options: dict[str, Any] = {
            "inbox": self.inbox,
            "prefetch": self.settings.prefetch,
            "limit": self._limit,
            # A restart takes over from the former life. Otherwise there would be two consumers
            # until the broker notices that one is dead, and no order is promised for two.
            "name": "only",
            "senders": list(self.world.plan.senders),
            "routes": [queue, f"exchange:{EXCHANGE}"] if queue == self.identity else [queue],
        }
        for feature in self.world.features:
            feature.receiver_options(self, queue, options)
        while self.style == "fetch":
            await self._fetch(client, queue, options)
        while True:
            if subscription is None:
                receiver = client.receiver(queue, **options)
            else:
                receiver = await client.subscribe(*subscription, queue=queue, **options)
            self.receivers[queue] = receiver
            with suppress(HandlerFailed, Requeue):
                await self._receive(receiver, options["inbox"])
                if options["limit"] is None:
                    return

    async def _receive(self, receiver: ciphermq.Receiver, inbox: ciphermq.Inbox | None) -> None:
        if self.style == "handler":
            await receiver.run(lambda each: self._handle(inbox, each), concurrency=self.concurrency)
            return
        async with receiver:
            if self.style == "loop":
                async for each in receiver:
                    await self._handle(inbox, each)
            elif self.style == "batches":
                async for whole in receiver.batches():
                    await self._handle(inbox, *whole, batch=whole)
            elif self.style == "next":
                while (message := await self._with_timeouts(receiver.next)) is not None:
                    await self._handle(inbox, message)
                    message.ack()
            elif self.style == "collect":
                while messages := await self._collect(receiver):
                    await self._handle(inbox, *messages)
                    for message in messages:
                        message.ack()
            else:
                while (batch := await self._with_timeouts(receiver.next_batch)) is not None:
                    await self._handle(inbox, *batch, batch=batch)
                    batch.ack()

    async def _collect(self, receiver: ciphermq.Receiver) -> list[ciphermq.Message]:
        """Wait for a message, and for a short time for some more."""
        if (first := await receiver.next()) is None:
            return []
        messages, most = [first], self.choices.choice((2, 20))
        self._last_active = self.world.scheduler.now
        with suppress(TimeoutError):
            async with asyncio.timeout(self.choices.choice((0.01, 0.2, 1))):
                while len(messages) < most and (message := await receiver.next()) is not None:
                    messages.append(message)
        return messages

    async def _with_timeouts[Work](self, call: Callable[[], Awaitable[Work]]) -> Work:
        """Cancel some calls, which loses no message."""
        while self.world.busy:
            with suppress(TimeoutError):
                async with asyncio.timeout(self.choices.choice((0, 0.000_3, 0.01, 0.5))):
                    return await call()
        return await call()

    async def _fetch(self, client: ciphermq.Client, queue: str, options: dict[str, Any]) -> None:
        accepted = {name: options[name] for name in ("senders", "routes")}
        messages = await self._with_timeouts(
            lambda: client.fetch(queue, self.choices.choice((1, 10)), **accepted)
        )
        for message in messages:
            await self._handle(None, message)
            message.ack()
        await asyncio.sleep(0 if messages else 0.2)

    async def _handle(
        self,
        inbox: ciphermq.Inbox | None,
        *messages: ciphermq.Message,
        batch: ciphermq.Batch | None = None,
    ) -> None:
        """Have the effects of the messages in one transaction. Features may settle some before."""
        world = self.world
        self._working += 1
        self._deliveries.update((each.queue, each.id) for each in messages)
        process = world.scheduler.actor
        try:
            await asyncio.sleep(self._work_time * self.choices.random())
            left = [each for each in messages if not await self._settled_by_a_feature(each)]
            if batch and left and self._batch_is_settled_by_a_feature(batch, left):
                left = []
            records = [Handled.of(self.identity, each, world.scheduler.now) for each in left]
            whole = batch and len(left) == len(batch) and self.choices.random() < 0.7
            if inbox is None or not left or not self.uses_transactions:
                self._record(records)
            elif not self._commit(inbox, [batch] if whole else left, records):
                for message, record in zip(left, records, strict=True):
                    self._commit(inbox, [message], [record])
            for message in left:
                del self._deliveries[message.queue, message.id]
                for feature in world.features:
                    await feature.handled(self, message)
            await asyncio.sleep(self._work_time * self.choices.random())
        finally:
            if process is not None and process.alive:
                self._working -= 1
                self._last_active = world.scheduler.now

    async def _settled_by_a_feature(self, message: ciphermq.Message) -> bool:
        sent = self.world.ledger.origin(Handled.payload_of(message))
        for feature in self.world.features:
            if await feature.handling(self, message, sent):
                return True
        return False

    def _batch_is_settled_by_a_feature(
        self, batch: ciphermq.Batch, left: list[ciphermq.Message]
    ) -> bool:
        origins = map(self.world.ledger.origin, map(Handled.payload_of, left))
        sent = [each for each in origins if each is not None]
        return any(feature.handling_batch(batch, sent) for feature in self.world.features)

    def _commit(self, inbox: ciphermq.Inbox, work: list[Any], records: list[Handled]) -> bool:
        try:
            with inbox.transaction(*work):
                pass  # no crash can come between the commit and the next statement
        except AlreadyDone, PartlyDone:
            self.world.happened("already done")
            return False
        if isinstance(work[0], ciphermq.Batch):  # it has only the messages that were not done
            left = {Handled.payload_of(each) for each in work[0]}
            records = [each for each in records if each.payload in left]
        self._record(records)
        return True

    def _record(self, records: list[Handled]) -> None:
        for record in records:
            self.world.ledger.handled.append(record)
            self.world.timeline.counts["handled"] += 1
            self.world.timeline.note(f"handles {self.world.ledger.origin(record.payload)}")
