"""The client: one connection to the broker, and everything that can be done with it.

::

    async with ciphermq.connect(identity="alice") as client:
        await client.sender("bob").send("hello")

`connect` (`client.connecting`) makes the first connection, or raises why it can't. After that the
client reconnects whenever the connection breaks: sends and requests wait for it within their
time-outs, and receivers continue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypeVar
from weakref import WeakSet, WeakValueDictionary, proxy

from ciphermq import limits
from ciphermq.client.administration import Administration
from ciphermq.client.connection.key_cache import KeyCache
from ciphermq.client.context import ClientContext
from ciphermq.client.finaliser import Finaliser
from ciphermq.client.groups import Groups
from ciphermq.client.identity.identity import Identity
from ciphermq.client.payloads.receiving import ArrivalQueue
from ciphermq.client.payloads.sending import PayloadSender
from ciphermq.client.receiving.acceptance import Acceptance, Routes, Senders
from ciphermq.client.receiving.fetching import fetch, messages_of
from ciphermq.client.receiving.inbox import Inbox, UnsealedBatch
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.receiver import Receiver
from ciphermq.client.receiving.siblings import Siblings, SubscribedRoute
from ciphermq.client.receiving.subscription import Subscription
from ciphermq.client.receiving.unseal import Unsealer
from ciphermq.client.replies import Requests
from ciphermq.client.sending.bulk import Progress
from ciphermq.client.sending.outbox import Outbox
from ciphermq.client.sending.publisher import OrderedPublisher
from ciphermq.client.sending.relay import Relay
from ciphermq.client.sending.sealing import Route, Sealer
from ciphermq.client.sending.sender import Sender, close_all
from ciphermq.clock import now_ms
from ciphermq.errors import UsageError
from ciphermq.installed import needing
from ciphermq.key_records import VerifiedRecord
from ciphermq.model.message import Payload
from ciphermq.net.threads import in_thread
from ciphermq.quantities import Seconds, to_seconds

if TYPE_CHECKING:
    from ciphermq.v1.client.peers import V1Peers

T = TypeVar("T")

_closing: set[asyncio.Task[None]] = set()
"""Tasks that close dropped clients: an event loop holds its tasks only weakly."""


class Client(Administration):
    """A connection to the broker as one identity. Made by `connect`; use it in that event loop
    only. It is closed when the program has dropped it and all that it has made."""

    def __init__(self, context: ClientContext, window: int) -> None:
        self._context = context
        self._window = window
        self._publisher = OrderedPublisher(context.connection, window)
        self._key_cache = KeyCache(context)
        self._sealer = Sealer(context, self._key_cache)
        self._unsealer = Unsealer(context)
        self._v1: V1Peers | None = None
        self.groups = self._made(Groups(context, self._key_cache.discard))
        """Names that messages are sealed for, and whose members share a queue."""
        # What runs in the background must not refer to this object, or it is never collected.
        background, weak = Groups(context, self._key_cache.discard), proxy(self)
        context.on_start = partial(background.keep, starting=True)
        context.hourly.append(background.keep)
        self.requests = Requests(
            context,
            partial(Client.sender, weak),
            partial(Client.receiver, weak),
            self._key_cache.speaks_for,
        )
        self._senders: WeakSet[Sender] = WeakSet()
        """Those that the application still holds, or that have unconfirmed messages."""
        self._receivers: list[Receiver] = []
        self._siblings: WeakValueDictionary[str, Siblings] = WeakValueDictionary()
        """The subscriptions of each queue."""
        loop = asyncio.get_running_loop()
        self._finaliser = Finaliser(
            self, partial(_close_dropped, loop, context, self._publisher, self.requests)
        )

    def _made(self, made: T) -> T:
        """`made`, which keeps this client open for as long as the program has it."""
        vars(made)["_client"] = self
        return made

    def _reply(self, *reply: Any) -> Any:
        """Answers a request. Receivers and messages hold this method, and so the client."""
        return self.requests.reply(*reply)

    @property
    def name(self) -> str:
        """This client's id, and the name of its inbox queue."""
        return self._context.name

    @property
    def identity(self) -> Identity:
        """The identity in use."""
        return self._context.identity

    @property
    def url(self) -> str:
        """The broker's address."""
        return self._context.connection.url

    @property
    def connected(self) -> bool:
        """Whether the connection is up at this moment."""
        return self._context.connection.current is not None

    @property
    def connections(self) -> int:
        """How many connections were made so far, replacements included."""
        return self._context.connection.connections_made

    # --- messages -------------------------------------------------------------------------------

    def sender(
        self,
        to: str | Iterable[str],
        *,
        queue: str | None = None,
        exchange: str = "",
        routing_key: str = "",
        ttl: Seconds | None = None,
        timeout: Seconds | None = None,
        window: int | None = None,
        batch_bytes: int = limits.SEND_BATCH,
    ) -> Sender:
        """A sender of messages that only the clients `to` can open.

        They go to the inbox of each, or to `queue`, or through `exchange` with `routing_key`.
        `ttl`: seconds that each message lives, unless `send` gives another. `timeout`: seconds to
        wait for a confirmation. `window`: how many batches may be unconfirmed. `batch_bytes`: how
        large a batch may grow while more messages wait; large batches cost less per message, small
        ones have less delay.
        """
        self._context.connection.check_open()
        route = Route.of(
            to, queue=queue, exchange=exchange, routing_key=routing_key, sender=self.name
        )
        timeout = self._context.timeouts.send if timeout is None else to_seconds(timeout)
        window = self._window if window is None else window
        sender = Sender(
            self._publisher,
            self._sealer,
            route,
            timeout=timeout,
            ttl=to_seconds(ttl),
            window=window,
            batch_bytes=batch_bytes,
            payloads=PayloadSender(
                self._context, self._publisher, self._sealer, route, timeout=timeout, window=window
            ),
        )
        self._senders.add(sender)
        return self._made(sender)

    @property
    def v1(self) -> V1Peers:
        """Access to clients of CipherMQ 1.x."""
        if self._v1 is None:
            with needing("CipherMQ 1.x"):
                from ciphermq.v1.client.peers import V1Peers

            self._v1 = self._made(V1Peers(self._context, self._publisher))
        return self._v1

    onex = v1
    """An alias, from the first release."""

    def receiver(
        self,
        queue: str | None = None,
        *,
        inbox: Inbox | None = None,
        prefetch: int = limits.DEFAULT_PREFETCH,
        limit: int | None = None,
        timeout: Seconds | None = None,
        name: str | None = None,
        max_payload: int = limits.PAYLOAD_IN_MEMORY,
        directory: str | Path | None = None,
        senders: Senders | None = None,
        routes: Routes | None = None,
        max_size: int | None = None,
    ) -> Receiver:
        """A receiver of the messages in `queue`, by default this client's own inbox queue.

        With `inbox`, messages that are already done are not shown again. `prefetch`: how many
        messages the receiver may hold that are not done; with few, competing receivers share more
        evenly.
        `limit`: how many messages to show in all. `timeout`: seconds without a message after which
        the receiver raises `WaitTimeout`; None: never. `name`: a new receiver replaces this
        client's earlier one of the same name.

        `max_payload`: a payload of more bytes is not kept in memory. `Message.file` is its file
        then, in `directory`; by default that is ``payloads`` in the identity's directory. The file
        is not encrypted, and is deleted when the message is acked or rejected.

        Three arguments say what the receiver accepts. All else becomes a dead letter, and no large
        payload is fetched for it. `senders`: clients, groups whose members count, and patterns of
        clients such as ``"web-*"``. `routes`: where the sender must have sent the message, as its
        signature shows: ``"QUEUE"``, ``"exchange:NAME"``, or ``"exchange:NAME:KEY"`` with a topic
        pattern. `max_size`: the most bytes of a payload. Raises `UsageError` for a mistake in them.
        """
        self._context.connection.affinity.check()
        if prefetch < 1 or (limit is not None and limit < 1):
            raise UsageError("prefetch and limit are 1 or more")
        receiver = Receiver(
            self._context,
            self._unsealer,
            self.name if queue is None else queue,
            name=name,
            prefetch=min(prefetch, limits.MAX_CREDIT if limit is None else limit),
            inbox=inbox,
            limit=limit,
            timeout=to_seconds(timeout),
            acceptance=Acceptance.of(routes, senders, max_size),
            answer=self.requests.reply if queue == self.requests.queue else self._reply,
            max_payload=max_payload,
            directory=self._directory(directory),
        )
        self._receivers = [each for each in self._receivers if not each.closed] + [receiver]
        return receiver

    def _directory(self, given: str | Path | None) -> Path:
        """Where large payloads go."""
        return self.identity.path / "payloads" if given is None else Path(given)

    def arrivals(
        self, source: Subscription, max_payload: int, directory: str | Path | None
    ) -> ArrivalQueue:
        """What fetches the large payloads of the batches from `source`; see `receiver`."""
        return ArrivalQueue(
            self._unsealer, source, max_payload=max_payload, directory=self._directory(directory)
        )

    def source(
        self,
        queue: str | None = None,
        *,
        prefetch: int = limits.DEFAULT_PREFETCH,
        name: str | None = None,
        on_ending: Callable[[], None] = lambda: None,
        senders: Senders | None = None,
        routes: Routes | None = None,
        max_size: int | None = None,
    ) -> Subscription:
        """Opened batches as they arrive, for the caller to settle. Receivers are built on this."""
        source = Subscription(
            self._context,
            self._unsealer,
            queue or self.name,
            name,
            prefetch,
            on_ending,
            Acceptance.of(routes, senders, max_size),
        )
        return self._made(source)

    async def fetch(
        self,
        queue: str | None = None,
        messages: int = 1,
        *,
        senders: Senders | None = None,
        routes: Routes | None = None,
        max_size: int | None = None,
    ) -> list[Message]:
        """The oldest messages in `queue`, in whole batches: at least `messages` of them if there
        are so many. Settle each with `ack`, `nack`, `release` or `reject`; unsettled ones are
        redelivered when the connection ends. `senders`, `routes`, `max_size`: see `receiver`."""
        opened = await self.fetch_opened(
            queue, messages, senders=senders, routes=routes, max_size=max_size
        )
        return messages_of(opened, self._reply)

    async def fetch_opened(
        self,
        queue: str | None,
        messages: int,
        *,
        senders: Senders | None = None,
        routes: Routes | None = None,
        max_size: int | None = None,
    ) -> list[UnsealedBatch]:
        """`fetch`, with opened batches for the caller to settle."""
        return await fetch(
            self._context,
            self._unsealer,
            queue or self.name,
            messages,
            self._directory(None),
            Acceptance.of(routes, senders, max_size),
        )

    def relay(
        self,
        outbox: Outbox,
        *,
        patient: bool = True,
        window: int | None = None,
        progress: Progress | None = None,
    ) -> Relay:
        """A relay that sends what is in `outbox` while its ``async with`` block runs.

        `patient`: a message that can't be sent now (an unknown receiver, no binding) is logged and
        retried for ever. Otherwise the error ends the relay, and `Relay.drained` raises it. Either
        way the message stays in the Outbox. `progress` is called with the number of messages
        confirmed so far.
        """
        self._context.connection.affinity.check()
        relay = Relay(
            self._publisher,
            self._sealer,
            self.name,
            outbox.path,
            patient=patient,
            window=self._window if window is None else window,
            close_timeout=self._context.timeouts.close,
            progress=progress,
        )
        return self._made(relay)

    async def drain(
        self, outbox: Outbox, *, limit: Seconds | None = None, progress: Progress | None = None
    ) -> int:
        """Send everything in `outbox`, wait until it is confirmed, and return the number of
        messages.

        Raises the error that stops a message, and `WaitTimeout` after `limit` seconds. Unconfirmed
        messages stay in the Outbox.
        """
        async with self.relay(outbox, patient=False, progress=progress) as relay:
            await relay.drained(to_seconds(limit))
            return relay.confirmed

    # --- requests and replies -------------------------------------------------------------------

    async def request(
        self,
        to: str,
        payload: Payload,
        *,
        timeout: Seconds = limits.REPLY_TIMEOUT,  # noqa: ASYNC109 - the error says why
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
    ) -> Message:
        """Send a message to the inbox of the client `to`, and wait for its `Message.reply`.

        Only `to` can open the request, and only this client the reply. The client accepts a reply
        only if `to` has signed it. Requests sent at the same time share batches.

        Raises `WaitTimeout` after `timeout` seconds without a reply; `to` may still have done what
        was asked, or do it later. Otherwise raises what `Sender.send` does.
        """
        self._context.connection.affinity.check()
        return await self.requests.send(
            to, payload, limit=to_seconds(timeout), headers=headers, content_type=content_type
        )

    # --- keys -----------------------------------------------------------------------------------

    async def register_key(self) -> bytes:
        """Register this client's key record with the broker, renewed if needed, and return it. This
        also creates the client's inbox queue. Receivers do it by themselves."""
        return await self._context.register_key()

    async def rotate_key(self) -> bytes:
        """Start to use a new sealing key, register it, and return its key record. The former key
        still opens what was sealed to it."""
        await in_thread(self.identity.rotate_key, now_ms())
        return await self._context.register_key()

    async def key_record(self, client: str) -> VerifiedRecord:
        """The key record of `client`, fetched and verified as before sealing.

        Raises `UnknownReceiver` or another `KeyRecordError`.
        """
        self._key_cache.discard(client)
        return await self._key_cache.record(client)

    # --- subscriptions --------------------------------------------------------------------------

    async def subscribe(
        self, exchange: str, routing_key: str = "", *, queue: str | None = None, **options: Any
    ) -> Receiver:
        """`bind` this client's inbox queue to `exchange`, and return a receiver of it.

        The inbox also gets messages sent to this client directly: `Message.exchange` tells them
        apart. `queue`: another queue of this client instead. `options`: those of `receiver`. The
        subscription outlasts the receiver and the client: messages wait in the queue until
        `unsubscribe`. The client needs the right to consume the exchange. Raises what `bind` does.

        While this client reads several subscriptions of one queue, each gets the messages of its
        own binding. All other messages of the queue go to any of them.
        """
        receiver = self.receiver(queue, **options)
        await self.bind_source(receiver.source, exchange, routing_key)
        return receiver

    async def bind_source(self, source: Subscription, exchange: str, routing_key: str) -> None:
        """`subscribe`, for a `source` that has not started."""
        siblings = self._siblings.setdefault(source.queue, Siblings())
        source.bound_to(SubscribedRoute(exchange, routing_key), siblings)
        # Publishers seal to the registered key, and registering creates the inbox.
        await self._context.be_registered()
        await self.bind(exchange, source.queue, routing_key)

    async def unsubscribe(
        self, exchange: str, routing_key: str = "", *, queue: str | None = None
    ) -> None:
        """The reverse of `subscribe`, with the same arguments."""
        await self.unbind(exchange, self.name if queue is None else queue, routing_key)

    # --- end --------------------------------------------------------------------------------------

    async def close(self, error: BaseException | None = None) -> None:
        """Close the client: receivers return unsettled messages, senders wait for their
        confirmations. `error` is the exception that ends the program; it decides how the messages
        in work are settled. After a cancellation or an interrupt, confirmations are not awaited.

        Does nothing when the event loop has ended, or in a forked child.
        """
        affinity = self._context.connection.affinity
        if affinity.over:
            return
        affinity.check()
        self._finaliser.cancel()
        hurried = error is not None and not isinstance(error, Exception)
        limit = 0.0 if hurried else self._context.timeouts.close
        # If one fails to close, the others are still closed. Last in, first out.
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._context.close, limit)
            stack.callback(self._publisher.close)
            stack.push_async_callback(close_all, self._senders, limit)
            for receiver in self._receivers:
                stack.push_async_callback(receiver.close, error)
            stack.push_async_callback(self.requests.close, limit)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        await self.close(error)


def _close_dropped(
    loop: asyncio.AbstractEventLoop,
    context: ClientContext,
    publisher: OrderedPublisher,
    requests: Requests,
) -> None:
    """Close what is left of a collected client. A sender with unconfirmed messages would have kept
    it alive, so there is none."""

    async def close() -> None:
        async with AsyncExitStack() as stack:
            stack.push_async_callback(context.close, context.timeouts.close)
            stack.callback(publisher.close)
            await requests.close(context.timeouts.close)

    def start() -> None:
        _closing.add(task := loop.create_task(close()))
        task.add_done_callback(_closing.discard)

    if not context.connection.affinity.over:
        with suppress(RuntimeError):  # the loop has just been closed
            loop.call_soon_threadsafe(start)
