"""The input, helpers and result of draining one queue."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final, Literal

import pamqp.commands as spec

from ciphermq._common import limits
from ciphermq.errors import MoveError
from ciphermq.proxy.migration import methods
from ciphermq.proxy.migration.amqp_client import AmqpClient

ASIDE: Final = "ciphermq.move."
_SETTLE: Final = 0.02


def temporary_name(prefix: str, name: str) -> str:
    """Return the name of the move's temporary object for this queue or virtual host."""
    joined = prefix + name
    if len(joined.encode()) <= limits.MAX_NAME:
        return joined
    return prefix + hashlib.sha256(name.encode()).hexdigest()


def exchange_for(queue: str) -> str:
    """Return the name of the exchange that routes only to this queue while it is being moved."""
    return temporary_name(ASIDE, queue)


def is_ours(name: str) -> bool:
    """Whether the move has made this exchange or virtual host."""
    return name.startswith(ASIDE)


@dataclass(frozen=True, slots=True)
class MovedQueue:
    """The details of a queue that the drain needs."""

    name: str
    exclusive: bool = True
    """Whether to consume exclusively. Some queue types don't support that."""
    guards: int = 0
    """How many keep-alive consumers the move has on the queue."""
    counts_returns: bool = False
    """Whether the queue drops messages that are redelivered too often, as a quorum queue does."""
    strict: bool = False
    """Whether the queue drops every message that is requeued."""
    wrap: Literal["", "on", "off"] = ""
    """`on` wraps the messages, to set them aside. `off` unwraps them, to put them back."""
    capacity: int | None = None
    """The target queue's limit in messages, above which it refuses publishes."""
    capacity_bytes: int | None = None
    """The target queue's limit in bytes, above which it refuses publishes."""
    quorum_there: bool = False
    """Whether the target's queue is a quorum queue."""
    leaves: bool = False
    """Whether messages that the target's queue refuses are left at the source."""
    left: bool = False
    """Whether the drain is retrying messages that an earlier attempt left at the source. Messages
    that are refused again stay where they are.
    """


@dataclass(slots=True)
class Drained:
    """The running result of draining a queue."""

    moved: int = 0
    moved_bytes: int = 0
    before: int = 0
    """The number of messages in the target's queue before the drain began."""
    expiring: bool = False
    """Whether any of the moved messages has its own time to live."""


@dataclass(frozen=True, slots=True)
class DrainHelpers:
    """Helpers that a drain calls only when messages can't take the normal path."""

    aside: Callable[[str], Awaitable[AmqpClient]]
    """Connect to the temporary virtual host at the source where this queue's messages are set
    aside.
    """
    holder: Callable[[], Awaitable[AmqpClient]]
    """Open one more connection to the target."""
    cut: Callable[[AmqpClient], Awaitable[None]]
    """Make the target close a connection, so that it never reads what is still in its buffer."""
    release: Callable[[str, AmqpClient], Awaitable[None]]
    """Cancel the move's keep-alive consumer on a queue, and hand the queue to this connection."""
    leave: Callable[[str], Awaitable[AmqpClient]] | None = None
    """Connect to the temporary virtual host at the source where refused messages are left."""


async def shielded(work: Coroutine[Any, Any, None]) -> None:
    """Run `work` to completion, even if the caller is cancelled."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await task
        raise


async def wait_until_unused(source: AmqpClient, queue: MovedQueue, max_wait: float) -> None:
    """Wait until the broker has noticed that former consumers' connections have ended."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(max_wait):
            while True:
                _, consumers = await source.messages(queue.name)
                if consumers <= queue.guards:
                    return
                await asyncio.sleep(_SETTLE)
    raise MoveError(f"queue {queue.name!r} has a consumer that does not end")


async def make_exchange(target: AmqpClient, queue: str) -> None:
    """Make the exchange that routes only to this queue."""
    name = exchange_for(queue)
    declare = methods.AmqpDeclareExchange(exchange=name, exchange_type="fanout", durable=True)
    await target.call(declare, spec.Exchange.DeclareOk)
    bind = methods.AmqpBindQueue(queue=queue, exchange=name, routing_key="")
    await target.call(bind, spec.Queue.BindOk)
