"""Declares, deletes and counts queues, exchanges and bindings in RabbitMQ itself."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, NamedTuple

import msgspec
from aiormq import Channel
from aiormq.exceptions import (
    ChannelAccessRefused,
    ChannelLockedResource,
    ChannelNotFoundEntity,
    ChannelPreconditionFailed,
)

from ciphermq._common.background import restarting
from ciphermq.cluster.engine.browsing.probe import ExactCounts, QueueProbe
from ciphermq.cluster.engine.names import RESERVED
from ciphermq.cluster.engine.nodes.connections import (
    FAILURES,
    ClusterConnection,
    close_channel,
    end_tasks,
)
from ciphermq.errors import (
    BadRequest,
    NotFound,
    PreconditionFailed,
    Refused,
    ResourceLimit,
    Unavailable,
)
from ciphermq.protocol.ids import DEAD_PREFIX
from ciphermq.protocol.topology import Binding, ExchangeSpec, QueueSpec

EXPIRED: Final = "ciphermq.expired"
"""The queue to which RabbitMQ moves the expired messages of all other queues."""
DUE: Final = "ciphermq.due"
"""The queue to which RabbitMQ moves a delayed batch whenever its time in one of the delay queues is
over. See `delays`.
"""
DELAY: Final = "ciphermq.delay."
"""The name prefix of the queues in which delayed batches wait. See `delays`."""
FOREIGN: Final = "ciphermq.foreign"
"""The queue in which the servers put messages that some other program has published to their
queues.
"""
CHECK: Final = "ciphermq.check"
"""The empty queue with which the servers check that a node has a majority. See `node_check`."""

_QUORUM: Final = {"x-queue-type": "quorum", "x-overflow": "reject-publish"}
_NO_DELIVERY_LIMIT: Final = {"x-delivery-limit": 2**31 - 1}
"""Effectively turns RabbitMQ's delivery limit off, because the servers count delivery attempts
themselves. RabbitMQ 4 drops a message after 20 deliveries by default. The value -1 (no limit) can't
be used, because RabbitMQ 3 doesn't know it."""
_EXPIRES: Final = {
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": EXPIRED,
    "x-dead-letter-strategy": "at-least-once",
}
_PROMPT_RETURN: Final = "x-consumer-disconnected-timeout"
"""The name of the queue argument that sets how many milliseconds RabbitMQ 4.3 waits before it
requeues the deliveries of a lost node. We set it to 0, because the default is longer than a server
waits to put such batches back in order (see `order`). Older versions of RabbitMQ requeue at once,
and ignore this argument.
"""
_COUNT_TTL: Final = 0.25
"""Seconds for which a queue's counts are cached."""
_COUNT_INTERVAL: Final = 5.0
"""The minimum seconds between two counts of all queues."""
_INTERVAL_FACTOR: Final = 10
"""If counting all queues is slow, the next count waits at least this many times as long as the last
one took.
"""
_DEFAULTS: Final = QueueSpec("")

# Match RabbitMQ's error texts only by their beginnings. The rest of a text contains a name that a
# client chose, which could imitate any words, and RabbitMQ cuts the text off after 255 bytes.
_ABSENT: Final = ("NOT_FOUND - no queue", "NOT_FOUND - no exchange")
"""How RabbitMQ's error texts begin if a queue or exchange doesn't exist. The code NOT_FOUND alone
is not enough, because RabbitMQ also uses it for a queue that it can't reach.
"""
_OTHER_SETTINGS: Final = "PRECONDITION_FAILED - inequivalent arg"
_AT_LIMIT: Final = "PRECONDITION_FAILED - cannot declare"


class _Counts(NamedTuple):
    at: float
    batches: int
    consumers: int
    """How many of the queue's consumers in RabbitMQ belong to other servers or to lost nodes."""


def has_limit(spec: QueueSpec) -> bool:
    """Return whether the queue has its own limit on messages or bytes, and so can be full."""
    return (spec.max_messages, spec.max_bytes) != (_DEFAULTS.max_messages, _DEFAULTS.max_bytes)


def exceeded(spec: QueueSpec) -> list[str]:
    """Return the names of the limits that an update has set higher than the queue's declaration.

    Such an update has no effect in RabbitMQ, which goes on enforcing the declared values.
    """
    declared = spec.declared or spec
    return [
        member
        for member in ("max_messages", "max_bytes", "ttl_ms")
        if (getattr(spec, member) or math.inf) > (getattr(declared, member) or math.inf)
    ]


def arguments(spec: QueueSpec) -> dict[str, Any]:
    """Return the arguments with which a queue is declared in RabbitMQ.

    A queue's arguments can never change in RabbitMQ, so they come from its original declaration,
    not from later updates. There is one exception. Before a queue was moved here from a server's
    journal, an update may have raised one of its limits above the declared value. Such a limit is
    left out, because RabbitMQ would otherwise enforce the old, lower value.
    """
    if spec.declared is not None:
        unlimited = {member: getattr(_DEFAULTS, member) for member in exceeded(spec)}
        spec = msgspec.structs.replace(spec.declared, **unlimited)
    found: dict[str, Any] = {**_QUORUM, **_NO_DELIVERY_LIMIT}
    if spec.name.startswith(DEAD_PREFIX) or spec.name in {EXPIRED, DUE, FOREIGN, CHECK}:
        return found
    found |= _EXPIRES
    if spec.ttl_ms:
        found["x-message-ttl"] = spec.ttl_ms
    if spec.name.startswith(DELAY):
        found["x-dead-letter-routing-key"] = DUE
    if spec.max_messages != _DEFAULTS.max_messages:
        found["x-max-length"] = spec.max_messages
    if spec.max_bytes != _DEFAULTS.max_bytes:
        found["x-max-length-bytes"] = spec.max_bytes
    return found


def explain(what: str, error: BaseException) -> Refused:
    """Turn an error from RabbitMQ into one that tells a client the cause.

    `what` names the queue, exchange or binding in the message.
    """
    said = str(error)
    match error:
        case ChannelPreconditionFailed() if said.startswith(_AT_LIMIT):
            return ResourceLimit(
                f"{what} can't be made: RabbitMQ has as many as its limit allows ({said}). Delete "
                "some, or raise the limit: max-queues of the virtual host (`rabbitmqctl "
                "set_vhost_limits`), or cluster_queue_limit or cluster_exchange_limit in "
                "rabbitmq.conf"
            )
        case ChannelPreconditionFailed() if not said.startswith(_OTHER_SETTINGS):
            return PreconditionFailed(f"RabbitMQ refuses {what}: {said}")
        case ChannelPreconditionFailed() | ChannelLockedResource():
            return PreconditionFailed(
                f"{what} exists in RabbitMQ with other settings than a server gives it ({said}). "
                "Another program may have made it, as a classic queue for example, and may have "
                "messages in it. It was not changed: use another name or virtual host, or delete "
                "it there"
            )
        case ChannelAccessRefused():
            return BadRequest(f"RabbitMQ does not allow {what}: {said}")
        case ChannelNotFoundEntity() if said.startswith(_ABSENT):
            return NotFound(f"{what} is not in RabbitMQ: {said}")
        case _:
            return Unavailable(f"RabbitMQ can't be asked for {what}: {said}")


class Declarations:
    """Declares and deletes queues, exchanges and bindings in RabbitMQ, and counts messages.

    Each operation has its own channel, because an AMQP error closes the channel.
    """

    def __init__(self, connection: ClusterConnection) -> None:
        self._connection = connection
        self._counts: dict[str, _Counts] = {}
        self._here: Callable[[str], int] = lambda _: 0
        self._lost: dict[str, int] = {}
        """How many of each queue's consumers belong to a node that is lost."""
        self._asked: set[str] = set()
        self._wake = asyncio.Event()
        self._counter: asyncio.Task[None] | None = None
        self.on_count: Callable[[str, int], None] = lambda _name, _batches: None
        """A callback that gets a queue's name and its number of waiting batches after each count.
        """
        self.on_missing: Callable[[str], None] = lambda _: None
        """A callback that gets a queue's name if counting has shown that RabbitMQ lacks the queue.
        """

    @asynccontextmanager
    async def _channel(self, what: str) -> AsyncIterator[Channel]:
        """Yield a new channel, and translate its errors with `explain`. `what` names the object."""
        channel = await self._connection.channel()
        try:
            yield channel
        except FAILURES as error:
            raise explain(what, error) from error
        finally:
            await close_channel(channel)

    # --- declaring ----------------------------------------------------------------------------

    async def queue(self, spec: QueueSpec) -> None:
        """Declare a queue."""
        # Add the argument that makes RabbitMQ requeue a lost node's deliveries at once, which helps
        # to keep their order. Leave it out for the servers' internal queues: their order doesn't
        # matter, and servers of earlier releases declare them without this argument at each start.
        prompt = {} if spec.name.startswith(RESERVED) else {_PROMPT_RETURN: 0}
        try:
            await self._declare(spec.name, arguments(spec) | prompt)
        except PreconditionFailed as error:
            # A queue that an older server has declared lacks the argument `_PROMPT_RETURN`, and
            # RabbitMQ 4.3 refuses the mismatch. In that case, declare the queue without the
            # argument.
            if not str(error.__cause__).startswith(f"{_OTHER_SETTINGS} '{_PROMPT_RETURN}'"):
                raise
            await self._declare(spec.name, arguments(spec))

    async def _declare(self, name: str, found: dict[str, Any]) -> None:
        async with self._channel(f"queue {name!r}") as channel:
            await channel.queue_declare(name, durable=True, arguments=found)

    async def exchange(self, spec: ExchangeSpec) -> None:
        """Declare an exchange."""
        async with self._channel(f"exchange {spec.name!r}") as channel:
            await channel.exchange_declare(spec.name, exchange_type=spec.type.value, durable=True)

    async def exists(self, spec: QueueSpec | ExchangeSpec) -> bool:
        """Return whether a queue or an exchange with this name exists in RabbitMQ."""
        is_queue = isinstance(spec, QueueSpec)
        what = f"{'queue' if is_queue else 'exchange'} {spec.name!r}"
        try:
            async with self._channel(what) as channel:
                if is_queue:
                    await channel.queue_declare(spec.name, passive=True)
                else:
                    await channel.exchange_declare(spec.name, passive=True)
        except NotFound:
            return False
        return True

    async def check(self, spec: QueueSpec | ExchangeSpec) -> None:
        """Raise `PreconditionFailed` if the queue or exchange exists with other settings.

        Nothing new is declared.
        """
        if not await self.exists(spec):
            return
        # Declaring an existing object only compares its settings, and changes nothing.
        await (self.queue(spec) if isinstance(spec, QueueSpec) else self.exchange(spec))

    async def delete_queue(self, name: str) -> int:
        """Delete a queue; return how many batches were in it."""
        self._counts.pop(name, None)
        self._lost.pop(name, None)
        async with self._channel(f"queue {name!r}") as channel:
            return (await channel.queue_delete(name)).message_count or 0

    async def delete_exchange(self, name: str) -> None:
        """Delete an exchange and its bindings."""
        async with self._channel(f"exchange {name!r}") as channel:
            await channel.exchange_delete(name)

    async def bind(self, *bindings: Binding) -> None:
        """Bind queues."""
        what = f"the binding of queue {bindings[0].queue!r}" if len(bindings) == 1 else "bindings"
        async with self._channel(what) as channel:
            for binding in bindings:
                await channel.queue_bind(binding.queue, binding.exchange, binding.routing_key)

    async def unbind(self, binding: Binding) -> None:
        """Remove a binding."""
        async with self._channel(f"queue {binding.queue!r}") as channel:
            await channel.queue_unbind(binding.queue, binding.exchange, binding.routing_key)

    async def purge(self, name: str) -> int:
        """Remove all batches that RabbitMQ has not delivered; return how many."""
        async with self._channel(f"queue {name!r}") as channel:
            return (await channel.queue_purge(name)).message_count or 0

    # --- counting -----------------------------------------------------------------------------

    async def counts(self, name: str) -> tuple[int, int]:
        """Return how many batches wait in RabbitMQ, and how many consumers a queue has there.

        RabbitMQ reports 0 for both if the queue's leader is slow. So use `exact_counts` before
        deleting anything.
        """
        async with self._channel(f"queue {name!r}") as channel:
            found = await channel.queue_declare(name, passive=True)
            return found.message_count or 0, found.consumer_count or 0

    @asynccontextmanager
    async def probe(self, name: str) -> AsyncIterator[QueueProbe]:
        """Yield a `QueueProbe`, which gets reliable counts of the queue, on its own channel."""
        async with self._channel(f"queue {name!r}") as channel:
            probe = QueueProbe(channel, name)
            try:
                yield probe
            finally:
                await probe.leave()

    async def exact_counts(self, name: str) -> ExactCounts:
        """Return reliable counts from the queue's leader, waiting for a leader if necessary."""
        async with self.probe(name) as probe:
            return await probe.counts()

    def recent_counts(self, name: str) -> tuple[int, int]:
        """Return the last known numbers of waiting batches and of other servers' consumers.

        If the numbers are stale, a new count is started in the background for the next call.
        """
        found = self._counts.get(name, _Counts(0, 0, 0))
        if time.monotonic() - found.at > _COUNT_TTL:
            self._asked.add(name)
            self._wake.set()
        return found.batches, max(0, found.consumers - self._lost.get(name, 0))

    async def discount_lost(self, live: Mapping[str, int] | None) -> None:
        """Leave a lost node's consumers out of `recent_counts`.

        `live` says how many consumers all servers together have on each queue. Pass None to trust
        RabbitMQ's counts again.
        """
        if live is None:
            self._lost = {}
            return
        others = {name: number - self._here(name) for name, number in live.items()}
        names = {name for name, found in self._counts.items() if found.consumers} - {EXPIRED}
        await self._count_these(set(names))
        self._lost = {
            name: max(0, self._counts[name].consumers - max(0, others.get(name, 0)))
            for name in names & self._counts.keys()
        }

    def start_counting(self, names: Callable[[], list[str]], here: Callable[[str], int]) -> None:
        """Start the background task that counts the batches and consumers of the queues.

        The task counts a queue as soon as `recent_counts` asks for it, and counts all queues in
        `names` periodically. `here` returns how many of a queue's consumers in RabbitMQ are this
        server's.
        """
        self._here = here
        self._counter = asyncio.get_running_loop().create_task(restarting(self._count, names))

    async def recount(self, name: str) -> None:
        """Count a queue now, so that a client that has just changed it sees the new counts."""
        await self._count_these({name})

    async def _count(self, names: Callable[[], list[str]]) -> None:
        loop = asyncio.get_running_loop()
        took, all_at = 0.0, loop.time()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(all_at):
                    await self._wake.wait()
            self._wake.clear()
            asked, self._asked = self._asked, set()
            began = loop.time()
            if began >= all_at:
                asked = set(names())
            await self._count_these(asked)
            if began >= all_at:
                took = loop.time() - began
                all_at = loop.time() + max(_COUNT_INTERVAL, _INTERVAL_FACTOR * took)

    async def _count_these(self, names: set[str]) -> None:
        """Count the batches and consumers of the queues `names`.

        They share one channel. RabbitMQ closes the channel if a queue is missing, and the remaining
        queues are then counted on a new channel.
        """
        left = 0
        # Stop if a whole attempt has removed no queue from `names`, which happens when no channel
        # can be opened. The next periodic count tries again.
        while 0 < len(names) != left:
            left = len(names)
            name = ""
            try:
                async with self._channel("a queue") as channel:
                    while names:
                        name, asked_at = names.pop(), time.monotonic()
                        found = await channel.queue_declare(name, passive=True)
                        if name in self._counts and self._counts[name].at > asked_at:
                            continue  # a newer count has already been stored
                        self._counts[name] = _Counts(
                            asked_at,
                            found.message_count or 0,
                            max(0, (found.consumer_count or 0) - self._here(name)),
                        )
                        self.on_count(name, found.message_count or 0)
            except NotFound:
                self._counts.pop(name, None)
                self.on_missing(name)
            except Refused:
                continue

    async def stop(self) -> None:
        """Stop counting."""
        if self._counter is not None:
            await end_tasks(self._counter)
