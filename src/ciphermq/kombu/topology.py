"""Manages an application's queues and exchanges at the broker, under the names that Kombu uses.

Kombu's short-lived queues (for results, `celery inspect` and events) must disappear when their
program ends, even if it is killed. So each of them is a reply queue of this identity, which the
broker deletes when it has no consumer. Its name at the broker contains a hash of Kombu's name.
Other clients reach the queue by Kombu's name, through the exchange `SHORT_LIVED`.

Queue arguments apply when a queue is created. An existing queue keeps its properties, except that a
missing dead-letter exchange is added. Other differences are logged. A message follows the
dead-letter exchange only once: if it fails again, it goes to ``dead.QUEUE``. An ``rpc://`` result
queue reports zero messages and consumers unless its declaration is passive.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Any, Final, NamedTuple

from ciphermq._common import limits
from ciphermq.client.client import Client
from ciphermq.errors import (
    AccessRefused,
    CipherMQError,
    NotFound,
    PreconditionFailed,
    Refused,
    UsageError,
)
from ciphermq.kombu import celery_hooks
from ciphermq.kombu.arguments import (
    DEAD_LETTER_EXCHANGE,
    DEAD_LETTER_KEY,
    queue_properties,
    warn_ignored,
)
from ciphermq.kombu.keepalive import KeepAlive
from ciphermq.kombu.routes import SHORT_LIVED, DeclaredRoutes, Destination
from ciphermq.protocol import ids
from ciphermq.protocol.topology import ExchangeType, QueueSpec

_DEAD_LETTER_ROUTE: Final = frozenset({"dead_letter_exchange", "dead_letter_key"})


class QueueCounts(NamedTuple):
    """The counts of messages and consumers that AMQP returns when a queue is declared."""

    messages: int = 0
    consumers: int = 0


class KombuTopology:
    """Declares, finds and deletes queues and exchanges.

    Names are those that Kombu uses, without the application's prefix, unless stated otherwise.
    """

    def __init__(self, client: Client, prefix: str, keep_alive: KeepAlive) -> None:
        self.routes = DeclaredRoutes()
        self._client = client
        self._prefix = prefix
        self._keep_alive = keep_alive
        self._queues: dict[str, str] = {}
        """For each queue that is known to exist, its name at the broker."""
        self._missing_routes: dict[str, tuple[str, dict[str, Any]]] = {}
        """The dead-letter routes that could not be set yet. Maps Kombu's name of a queue to the
        queue's name at the broker and the route's properties.
        """
        self._own_queues: set[str] = set()
        """The short-lived queues that `close` deletes, by Kombu's names."""

    async def close(self) -> None:
        """Delete the queues that end with this connection, such as a worker's control queue.

        Other auto-delete queues are left to the broker, because a later connection may still want
        their messages. The broker also deletes in time whatever can't be deleted now.
        """
        await self._keep_alive.release(self)
        for name in map(self._short_lived, self._own_queues):
            if self._client.connected and not self._keep_alive.is_needed(name):
                # Workers with the same name share a control queue, so delete only an unused queue.
                with suppress(CipherMQError, TimeoutError):
                    async with asyncio.timeout(limits.CLOSE_TIMEOUT):
                        await self._client.delete_queue(name, if_unused=True)

    # --- queues -------------------------------------------------------------------------------

    def _short_lived(self, queue: str) -> str:
        digest = sha256(f"{self._prefix}{queue}".encode()).hexdigest()
        return ids.reply_queue(self._client.name, digest[:24])

    async def find(self, queue: str) -> str | None:
        """Return a queue's name at the broker, or None if there is no such queue."""
        if queue in self._queues:
            return self._queues[queue]
        for name in (self._short_lived(queue), self._prefix + queue):
            if await self._row("queues", name) is not None:
                self._queues[queue] = name
                return name
        return None

    async def _row(self, what: str, name: str) -> dict[str, Any] | None:
        async for row in self._client.rows(what, name):
            if row["name"] == name:
                return row
        return None

    async def counts(self, queue: str) -> QueueCounts | None:
        """Return a queue's message and consumer counts, or None if the queue doesn't exist."""
        name = await self.find(queue)
        row = None if name is None else await self._row("queues", name)
        if row is None:
            self._queues.pop(queue, None)
            return None
        return self._counts_in(row)

    def _counts_in(self, row: dict[str, Any] | None) -> QueueCounts:
        if row is None:  # the client may be allowed to declare the queue but not to list it
            return QueueCounts()
        # A short-lived queue has a consumer of ours that only keeps the broker from deleting it.
        # Don't report that consumer to the application.
        own = self._keep_alive.is_consuming(row["name"])
        return QueueCounts(row["messages_ready"], max(0, row["consumers"] - own))

    async def declare_queue(
        self, queue: str, arguments: Mapping[str, Any], *, short_lived: bool, exclusive: bool
    ) -> QueueCounts:
        """Create a queue if it doesn't exist, and return its counts.

        An existing queue keeps its properties, because an operator may have changed them.
        """
        name = self._short_lived(queue) if short_lived else self._prefix + queue
        properties = queue_properties(queue, arguments, self._prefix, short_lived=short_lived)
        if "dead_letter_exchange" in properties:
            named = (arguments[DEAD_LETTER_EXCHANGE], arguments.get(DEAD_LETTER_KEY))
            self.routes.dead_letters[queue] = named
        if not (short_lived and self._keep_alive.share(name, self)):
            if exclusive and await self._row("queues", name) is not None:
                # An exclusive queue must start empty, but a killed program may have left a queue of
                # this name behind. Delete that queue with its messages.
                with suppress(NotFound, PreconditionFailed):
                    await self._client.delete_queue(name, if_unused=True)
            if name != self._client.name:  # the queue that is named after this client always exists
                await self._declare(name, properties)
            if short_lived:
                await self.declare_exchange(SHORT_LIVED, ExchangeType.DIRECT)
                await self._client.bind(self._prefix + SHORT_LIVED, name, queue)
                await self._keep_alive.keep(name, self, exclusive=exclusive)
        self._queues[queue] = name
        if exclusive or (short_lived and celery_hooks.is_for_one_listener(queue)):
            self._own_queues.add(queue)
        if short_lived and celery_hooks.is_results(queue):
            return QueueCounts()  # Celery ignores the counts of a result queue
        row = await self._row("queues", name)
        if row is not None:
            route = {key: properties[key] for key in _DEAD_LETTER_ROUTE if key in properties}
            if route and row.get("dead_letter_exchange") is None:
                self._missing_routes[queue] = (name, route)
                await self._set_dead_letter_route(queue)
                row |= route
            _warn_of_differences(queue, properties, row)
        return self._counts_in(row)

    def renew_results(self, queue: str) -> bool:
        """Record that a result queue was declared again, without a request to the broker.

        This works only for a queue that this connection already keeps alive.

        Return False if the queue needs a full `declare_queue`.

        Celery declares the result queue on every call of a task. To keep that fast, any thread may
        call this method directly, without switching to the event loop's thread.
        """
        name = self._queues.get(queue) if celery_hooks.is_results(queue) else None
        return name is not None and self._keep_alive.renew(name, self)

    async def _declare(self, name: str, properties: dict[str, Any]) -> None:
        try:
            await self._client.declare_queue(name, **properties)
        except PreconditionFailed:
            pass
        except AccessRefused:
            # The refusal may mean that the queue's dead-letter exchange doesn't exist yet. RabbitMQ
            # allows that, but our broker doesn't. So declare the queue without its dead-letter
            # route, and add the route when the exchange is declared.
            rest = {key: properties[key] for key in properties.keys() - _DEAD_LETTER_ROUTE}
            if rest == properties:
                raise
            await self._declare(name, rest)

    async def _set_dead_letter_route(self, queue: str) -> None:
        """Try to set the dead-letter exchange that a queue still lacks, and log a refusal.

        Without that exchange the queue still works, and its dead letters go to ``dead.<name>``.
        """
        name, route = self._missing_routes.pop(queue)
        try:
            await self._client.update_queue(name, **route)
        except Refused as error:
            self._missing_routes[queue] = (name, route)
            why = f"the exchange may not be declared yet, and then this is tried again ({error})"
            warn_ignored(queue, DEAD_LETTER_EXCHANGE, why)

    async def delete_queue(self, queue: str, *, if_unused: bool, if_empty: bool) -> int:
        """Delete a queue; return how many messages it had."""
        name = await self.find(queue)
        self._queues.pop(queue, None)
        self._own_queues.discard(queue)
        self.routes.bindings.pop(queue, None)
        await self._keep_alive.drop(self._short_lived(queue))
        if name is None or name == self._client.name:
            return 0
        try:
            return await self._client.delete_queue(name, if_unused=if_unused, if_empty=if_empty)
        except NotFound, PreconditionFailed:
            return 0

    # --- exchanges ----------------------------------------------------------------------------

    async def declare_exchange(self, exchange: str, kind: str) -> None:
        """Declare an exchange. Raises `UsageError` if `kind` is not a known exchange type."""
        if self.routes.exchanges.get(exchange) == kind:
            return
        if kind not in {each.value for each in ExchangeType}:
            raise UsageError(f"exchange {exchange!r}: there is no type {kind!r}")
        await self._client.declare_exchange(self._prefix + exchange, kind)
        self.routes.exchanges[exchange] = kind
        for queue, (wanted, _) in list(self.routes.dead_letters.items()):
            if wanted == exchange and queue in self._missing_routes:
                await self._set_dead_letter_route(queue)

    async def delete_exchange(self, exchange: str, *, if_unused: bool) -> None:
        """Delete an exchange, if it is there."""
        self.routes.exchanges.pop(exchange, None)
        with suppress(NotFound):
            await self._client.delete_exchange(self._prefix + exchange, if_unused=if_unused)

    async def bind(self, exchange: str, queue: str, key: str) -> None:
        """Bind a queue to an exchange."""
        name = await self.find(queue) or self._prefix + queue
        await self._client.bind(self._prefix + exchange, name, key)
        self.routes.bindings[queue].add((exchange, key))

    async def unbind(self, exchange: str, queue: str, key: str) -> None:
        """Remove a binding, if it exists."""
        name = await self.find(queue) or self._prefix + queue
        with suppress(NotFound):
            await self._client.unbind(self._prefix + exchange, name, key)

    # --- publishing ---------------------------------------------------------------------------

    async def destinations(self, exchange: str, key: str, *, transient: bool) -> list[Destination]:
        """Return the routes at the broker to try for a message, in order, until one has a queue.

        With the default exchange, `key` can name an ordinary or a short-lived queue.
        """
        if exchange:
            return [(self._prefix + exchange, key)]
        await self.declare_exchange(SHORT_LIVED, ExchangeType.DIRECT)
        plain, short_lived = ("", self._prefix + key), (self._prefix + SHORT_LIVED, key)
        return [short_lived, plain] if transient else [plain, short_lived]

    def broadcasts(self, exchange: str) -> bool:
        """Return whether `exchange` is a declared fanout or topic exchange.

        It is no error if a message sent through such an exchange reaches no queue.
        """
        return self.routes.exchanges.get(exchange, ExchangeType.DIRECT) != ExchangeType.DIRECT

    async def declare_broadcast(self, exchange: str) -> bool:
        """Declare `exchange` and return True if it belongs to a `Broadcast` queue of Celery.

        Celery itself declares such an exchange only in workers, so a producer may find it missing.
        """
        if exchange in self.routes.exchanges:
            return False
        kind = celery_hooks.broadcast_type(exchange)
        if kind is not None:
            await self.declare_exchange(exchange, kind)
        return kind is not None

    async def needs_queue(self, exchange: str) -> bool:
        """Return whether it is an error if no queue takes a message sent through `exchange`."""
        if not exchange or exchange in self.routes.exchanges:
            return not self.broadcasts(exchange)
        row = await self._row("exchanges", self._prefix + exchange)
        return row is None or row["type"] != ExchangeType.FANOUT


def _warn_of_differences(queue: str, properties: dict[str, Any], row: dict[str, Any]) -> None:
    defaults = QueueSpec(row["name"])
    for name, wanted in properties.items():
        if (found := row.get(name, getattr(defaults, name))) != wanted:
            warn_ignored(
                queue,
                f"for {name}={wanted!r}",
                f"the queue exists with {found!r}; see `ciphermq queues update`",
            )
