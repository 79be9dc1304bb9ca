"""Sealing a client's batches.

A batch gets its id when it is sealed, and is sealed once: every connection sends the same bytes,
which the broker knows by their id.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

from ciphermq._common import arguments, limits
from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq._common.threads import in_thread
from ciphermq.client.context import ClientContext
from ciphermq.client.identity.identity import Identity
from ciphermq.client.peer_keys.key_cache import KeyCache
from ciphermq.client.sending.crl_forwarding import CrlForwarding, crl_numbers_to_send, is_forwarded
from ciphermq.client.sending.streams import SenderStreams, StreamNumbers, numbers_messages
from ciphermq.crypto.sealing.seal import BatchSealer, ReceiverKey
from ciphermq.errors import BatchExpired, TokenAway, UsageError
from ciphermq.protocol import ids
from ciphermq.protocol.body import Body
from ciphermq.protocol.envelope import check_header_size
from ciphermq.protocol.numbering import Numbering, Run

_RECENT_ROUTES: Final = 256
"""Prepared routes that outlive their senders. Requests, replies, Celery and many applications make
a sender for each message."""

_token_log = get_logger("client.token")


class Route:
    """Where a sender's batches go, and who can open them."""

    __slots__ = ("exchange", "prepared", "routing_key", "stream", "to")

    def __init__(self, to: str | Iterable[str], exchange: str = "", routing_key: str = "") -> None:
        """Raises `UsageError` for receivers that nothing can be sealed for."""
        self.to = (to,) if isinstance(to, str) else tuple(dict.fromkeys(to))
        """The receivers: clients and groups."""
        self.exchange = exchange
        self.routing_key = routing_key
        self.prepared: _PreparedRoute | None = None
        """What the `Sealer` has cached for this route."""
        self.stream: StreamNumbers | None = None
        """The numbers of its messages, from the first on."""
        for client in self.to:
            ids.check_receiver(client)
        if not 0 < len(self.to) <= limits.MAX_RECEIVERS:
            raise UsageError(
                f"a batch is sealed for 1 to {limits.MAX_RECEIVERS} receivers, not for "
                f"{len(self.to)}: use several senders for more"
            )

    @classmethod
    def of(
        cls,
        to: str | Iterable[str],
        *,
        queue: str | None,
        exchange: str,
        routing_key: str,
        sender: str = "",
    ) -> Route:
        """The route for the arguments of `Client.sender`: to inboxes, to a queue, or through an
        exchange. Raises `BatchTooLarge` when its names don't fit a batch's header."""
        to = arguments.names("to", to)
        if queue is not None and (exchange or routing_key):
            raise UsageError("messages go to a queue, or to an exchange with a key, not to both")
        if queue is None:
            exchange = arguments.name("exchange", exchange)
            route = cls(to, exchange, arguments.name("routing_key", routing_key))
        else:
            route = cls(to, "", arguments.name("queue", queue))
        # Not in the constructor: an Outbox that contains such a route must still open.
        check_header_size(
            route.to, sender=sender, exchange=route.exchange, routing_key=route.routing_key
        )
        return route


class SealedBatch(NamedTuple):
    """A batch as it is sent."""

    batch_id: bytes
    data: bytes
    numbered: bool = False
    """Whether it carries the numbering that was asked for."""
    confirmed: Callable[[], None] = lambda: None
    """To be called when the broker has confirmed it."""


class _PreparedRoute:
    """What a route's batches have in common: made and checked once, until anything changes."""

    def __init__(
        self, identity: Identity, route: Route, keys: list[ReceiverKey], now_ms: int
    ) -> None:
        """Raises `CertificateError` or `ClockWrong` when receivers would refuse what this client
        seals now."""
        self._valid_ms = range(now_ms, identity.check(now_ms) + 1)
        self._verifier = identity.verifier
        self._lists = self._verifier.revocation_lists
        self._keys = keys
        self.signer = identity.signer
        self.forwarded_crls = tuple(filter(is_forwarded, self._lists))
        self.crl_numbers = crl_numbers_to_send(identity)
        self.numbered = numbers_messages(identity) and not ids.reply_queue_owner(route.routing_key)
        """Replies are lost with a requester that has gone, which is no gap."""
        self.sealer = BatchSealer(
            sender=identity.name,
            signer=self.signer,
            receivers=keys,
            exchange=route.exchange,
            routing_key=route.routing_key,
        )

    def holds(self, identity: Identity, keys: list[ReceiverKey], now_ms: int) -> bool:
        """Whether nothing has changed since the route was prepared."""
        return (
            now_ms in self._valid_ms
            and self._keys == keys
            and self.signer is identity.signer
            and self._verifier is identity.verifier
            and self._lists is self._verifier.revocation_lists
        )


class Sealer:
    """Seals for one client, in the event loop's thread: half a millisecond for a large batch.

    Another thread would cost a fifth more and hardly run in parallel, since sealing holds the
    interpreter's lock for most of the time. It is used only where a token signs, which waits for a
    device.
    """

    def __init__(self, context: ClientContext, key_cache: KeyCache) -> None:
        self._context = context
        self._crl_forwarding = CrlForwarding()
        self._streams = SenderStreams()
        self._recent: dict[tuple[tuple[str, ...], str, str], _PreparedRoute] = {}
        self.keys = key_cache.keys
        self.last_record = key_cache.last_record

    @property
    def numbers(self) -> bool:
        """Whether this client numbers its messages."""
        return numbers_messages(self._context.identity)

    async def seal_next(
        self,
        body: Body,
        route: Route,
        keys: list[ReceiverKey],
        expires_ms: int,
        due_ms: int,
        *,
        batch_id: bytes | None = None,
    ) -> SealedBatch:
        """Like `seal`, for the next messages of the route's stream, if this client numbers them.

        Messages that expire or are delayed get no numbers: an honest broker drops or holds them.
        """
        prepared = route.prepared or self._prepare(route, keys, now_ms())
        if not prepared.numbered or expires_ms or due_ms:
            return await self.seal(body, route, keys, expires_ms, batch_id=batch_id)
        if (stream := route.stream) is None:
            stream = route.stream = self._streams.of(route.to, route.exchange, route.routing_key)
        first = stream.take(body.count)
        numbering = Numbering(stream.stream, (Run(b"", body.count, first),), stream.confirmed)
        sealed = await self.seal(body, route, keys, batch_id=batch_id, numbering=numbering)
        if not sealed.numbered:
            return sealed
        confirmed = partial(stream.confirm, first, body.count)
        return SealedBatch(sealed.batch_id, sealed.data, True, confirmed)

    def _prepare(self, route: Route, keys: list[ReceiverKey], now: int) -> _PreparedRoute:
        identity, names = self._context.identity, (route.to, route.exchange, route.routing_key)
        prepared = route.prepared or self._recent.get(names)
        if prepared is None or not prepared.holds(identity, keys, now):
            prepared = self._recent[names] = _PreparedRoute(identity, route, keys, now)
            if len(self._recent) > _RECENT_ROUTES:
                del self._recent[next(iter(self._recent))]
        route.prepared = prepared
        return prepared

    async def seal(
        self,
        body: Body,
        route: Route,
        keys: list[ReceiverKey],
        expires_ms: int = 0,
        *,
        batch_id: bytes | None = None,
        numbering: Numbering | None = None,
    ) -> SealedBatch:
        """Seal `body` to the `keys` of the route's receivers; `batch_id`: None for a new one.

        The batch goes without its `numbering` if that doesn't fit: see `Body.with_numbering`.

        If a token must sign and is unavailable, waits for it up to the client's timeout for
        sending, then raises `TokenAway`. Raises `CertificateError` or `ClockWrong` when receivers
        would refuse what this client seals now, `BatchExpired` when these messages have expired.
        """
        now = now_ms()
        prepared = self._prepare(route, keys, now)
        if (broker_clock := self._context.connection.broker_clock) is not None:
            broker_clock.check(now)
        if 0 < expires_ms <= now:
            raise BatchExpired("the time to live of these messages expired before they were sent")
        if prepared.forwarded_crls:
            body = self._crl_forwarding.add_to(body, route.to, prepared.forwarded_crls, now)
        if prepared.crl_numbers:
            body = body.with_crl_numbers(prepared.crl_numbers) or body
        batch_id = batch_id or ids.new_batch_id(now)
        numbered = None if numbering is None else body.with_numbering(batch_id, numbering)
        seal = partial(
            prepared.sealer.seal,
            numbered or body,
            batch_id=batch_id,
            created_ms=now,
            expires_ms=expires_ms,
        )
        data = await self._with_token(seal) if prepared.signer.blocking else seal()
        return SealedBatch(batch_id, data, numbered is not None)

    async def _with_token(self, seal: Callable[[], bytes]) -> bytes:
        """Call `seal` in a thread, again and again while the token is unavailable."""
        loop = asyncio.get_running_loop()
        deadline, warned = loop.time() + self._context.timeouts.send, False
        while True:
            try:
                return await in_thread(seal)
            except TokenAway as error:
                if loop.time() >= deadline:
                    raise
                if not warned:
                    _token_log.warning("sending waits for a token", reason=str(error))
                warned = True
            # Sealed again under the same id: the unsigned batch was never sent.
            await asyncio.sleep(limits.TOKEN_POLL)
