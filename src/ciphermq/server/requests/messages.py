"""Requests that purge, peek at and redrive a queue's messages."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from itertools import islice

import msgspec

from ciphermq._common import limits
from ciphermq.errors import BadRequest
from ciphermq.protocol import bitmap
from ciphermq.protocol.cmq2.frames import (
    DeadDrop,
    DeadRead,
    DeadRedrive,
    Peek,
    Purge,
    Redrive,
)
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.access.policy import (
    Action,
)
from ciphermq.server.broker.dead_letters import RedriveCheck
from ciphermq.server.broker.merging import split_reasons
from ciphermq.server.context import ServerContext
from ciphermq.server.engine.interface import Peeked
from ciphermq.server.requests.paging import Row


async def purge(context: ServerContext, client: str, frame: Purge) -> int:
    """Remove all waiting messages of a queue; return how many."""
    context.access.require(client, Action.PURGE, context.queue(frame.queue))
    return await context.engine.purge(frame.queue)


async def peek(context: ServerContext, client: str, frame: Peek) -> list[Row]:
    """Describe a queue's first batches from their headers. The broker can't decrypt them."""
    context.access.require(client, Action.PEEK, context.queue(frame.queue))
    if not 1 <= frame.batches <= limits.MAX_PEEK:
        raise BadRequest(f"can't peek {frame.batches} batches; 1 to {limits.MAX_PEEK} are allowed")
    offset, skipped, pos = frame.start or (0, 0, 0)
    if min(offset, skipped, pos) < 0 or offset > sys.maxsize:
        raise BadRequest(f"can't peek from {frame.start}: a number is out of range")
    found = await context.engine.peek(frame.queue, batches=frame.batches, offset=offset, pos=pos)
    # The previous request listed only a part of a batch, and that batch has left the queue since.
    # So there are no parts to skip.
    if found and found[0].pos != pos:
        skipped = 0
    return [
        _peeked(part) if frame.start is None else {**_peeked(part), "next": after}
        for part, after in islice(_parts(found, offset, skipped), frame.batches)
    ]


def _parts(found: list[Peeked], offset: int, skipped: int) -> Iterator[tuple[Peeked, list[int]]]:
    """Split batches by dead-letter reason; yield each part with the cursor of the next part.

    The cursor is the value of `Peek.start` with which a client continues the listing.
    """
    for at, batch in enumerate(found, offset):
        parts = by_reason(batch)
        next_batch = [at + 1, 0, batch.pos + 1 if batch.pos else 0]
        for number, part in enumerate(parts, 1):
            if at > offset or number > skipped:
                yield part, [at, number, batch.pos] if number < len(parts) else next_batch


def by_reason(found: Peeked) -> list[Peeked]:
    """Split a batch into one part for each reason why its messages are dead letters."""
    if found.dead is None:
        return [found]
    parts = split_reasons(found.dead, found.live)
    return [msgspec.structs.replace(found, dead=dead, live=live) for dead, live in parts]


def _peeked(found: Peeked) -> Row:
    header = found.header
    return {
        "batch_id": found.batch_id,
        "sender": header.sender,
        "exchange": header.exchange,
        "routing_key": header.routing_key,
        "receivers": [receiver.client for receiver in header.receivers],
        "messages": found.live.bit_count(),
        "count": header.count,
        "bitmap": bitmap.encode(found.live, header.count),
        "size": found.size,
        "created_ms": header.created_ms,
        "expires_ms": header.expires_ms,
        "published_ms": found.published_ms,
        "redeliveries": found.redeliveries,
        "unacked": found.unacked,
        "due_ms": found.due_ms,
        "dead": None if found.dead is None else msgspec.to_builtins(found.dead),
    }


async def redrive(context: ServerContext, client: str, frame: Redrive) -> int:
    """Move dead letters back to their original queues; return how many messages."""
    check = _require_redrive(context, client, frame.queue)
    if frame.messages is not None and frame.messages < 1:
        raise BadRequest(f"can't redrive {frame.messages} messages; at least one, or all")
    return await context.engine.redrive(frame.queue, messages=frame.messages, check=check)


def _require_redrive(context: ServerContext, client: str, queue: str) -> RedriveCheck:
    """Check that the client may redrive a queue; return the check for each original queue."""
    dead = context.queue(queue)
    context.access.require(client, Action.REDRIVE, dead)

    def check(target: QueueSpec) -> None:
        # A dead letter knows its original queue only by name, and that name may belong to another
        # client by now.
        if target.owner != dead.owner:
            context.dead_letters.require(client, queue, target)

    return check


async def read_dead(context: ServerContext, client: str, frame: DeadRead) -> Row:
    """Return the sealed batch that contains a dead letter, without removing it."""
    # Reading a dead letter needs the right to consume. The right to peek is not enough, because it
    # only covers headers, and not the ciphertext.
    context.access.require(client, Action.CONSUME, context.queue(frame.queue))
    broker_id = _broker_id(frame)
    found, sealed = await context.engine.read_dead(frame.queue, broker_id)
    index = broker_id - int.from_bytes(found.batch_id, "big")
    part = next(each for each in by_reason(found) if each.live >> index & 1)
    return {**_peeked(part), "sealed": sealed}


async def redrive_dead(context: ServerContext, client: str, frame: DeadRedrive) -> None:
    """Move one dead letter back to its original queue."""
    check = _require_redrive(context, client, frame.queue)
    await context.engine.redrive_dead(frame.queue, _broker_id(frame), check)


async def drop_dead(context: ServerContext, client: str, frame: DeadDrop) -> None:
    """Delete one dead letter."""
    context.access.require(client, Action.PURGE, context.queue(frame.queue))
    await context.engine.drop_dead(frame.queue, _broker_id(frame))


def _broker_id(frame: DeadRead | DeadRedrive | DeadDrop) -> int:
    if len(frame.broker_id) != 16:
        raise BadRequest(f"a broker id has 16 bytes, not {len(frame.broker_id)}")
    return int.from_bytes(frame.broker_id, "big")
