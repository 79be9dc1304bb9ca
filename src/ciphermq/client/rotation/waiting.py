"""Asks the broker for the oldest message that waits, whose key must not be deleted yet.

A hostile broker gains little by a lie. It can lose messages anyway, and the hard limit of the
retention bounds how long it can keep a key alive.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Final, NamedTuple

import msgspec

from ciphermq._common import limits
from ciphermq.client.context import ClientContext
from ciphermq.errors import AccessRefused, MalformedFrame, NotFound, WaitTimeout
from ciphermq.protocol import ids
from ciphermq.protocol.cmq2 import frames

_SURVEY_TIMEOUT: Final = 300.0
"""Seconds for all requests together, so that endless answers can't delay the hard limit."""


class OldestWaiting(NamedTuple):
    """The oldest message that waits."""

    created_ms: int
    queue: str


class _ListedQueue(msgspec.Struct):
    name: str
    batches: int = 0
    oldest_ms: int = 0
    messages_delayed: int = 0


class _PeekedBatch(msgspec.Struct):
    receivers: list[str]
    created_ms: int


async def oldest_waiting(
    context: ClientContext, concerns: Callable[[str], bool], since_ms: int
) -> OldestWaiting | None:
    """The oldest message, in the queues that this client may see, for a receiver that `concerns`
    accepts. Those from before `since_ms` don't count: their keys are gone.

    Raises a `CipherMQError` when the broker doesn't say.
    """
    found = []
    try:
        async with asyncio.timeout(_SURVEY_TIMEOUT):
            async for queue in _queues(context):
                if queue.batches or queue.messages_delayed:
                    times = await _times_in(context, queue, concerns, since_ms)
                    found += [OldestWaiting(min(times), queue.name)] if times else []
    except TimeoutError as error:
        raise WaitTimeout(
            f"the broker has not listed its queues in {_SURVEY_TIMEOUT:g} s"
        ) from error
    except msgspec.ValidationError as error:
        raise MalformedFrame(f"the broker's list of what waits is malformed: {error}") from error
    return min(found, default=None)


async def _queues(context: ClientContext) -> AsyncIterator[_ListedQueue]:
    offset = 0
    while True:
        rows = await context.request(frames.List, again=True, what="queues", offset=offset)
        page = msgspec.convert(rows, list[_ListedQueue])
        for queue in page:
            yield queue
        offset += len(page)
        if len(page) < limits.MAX_LISTING:
            return


async def _times_in(
    context: ClientContext, queue: _ListedQueue, concerns: Callable[[str], bool], since_ms: int
) -> list[int]:
    """When the oldest messages of a queue were sealed, or a guess that errs on the early side."""
    # Without a right to peek, only the time of the first ready message is known.
    entered = [max(queue.oldest_ms, since_ms)] if queue.oldest_ms else []
    if ids.group_owner(queue.name) not in (None, context.name):
        return entered if concerns(queue.name) else []
    try:
        rows = await context.request(
            frames.Peek, again=True, queue=queue.name, batches=limits.MAX_PEEK
        )
    except AccessRefused:
        return [since_ms] if queue.messages_delayed else entered
    except NotFound:
        return []
    batches = msgspec.convert(rows, list[_PeekedBatch])
    times = [
        batch.created_ms
        for batch in batches
        if batch.created_ms >= since_ms and any(map(concerns, batch.receivers))
    ]
    if len(batches) >= limits.MAX_PEEK:
        times.append(max(batches[-1].created_ms, since_ms))  # stands for those behind it
    return times
