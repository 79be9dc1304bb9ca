"""Reads many queues or bindings a few at a time, so that the event loop isn't blocked."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from itertools import islice

from ciphermq._common import limits
from ciphermq.protocol.ids import DEAD_PREFIX
from ciphermq.protocol.payload import parse_queue
from ciphermq.protocol.topology import QueueInfo
from ciphermq.server.engine.interface import Engine


async def slices[T](items: Iterable[T]) -> AsyncIterator[list[T]]:
    """Iterate over `items`, one slice in each iteration of the event loop."""
    left = iter(items)
    while some := list(islice(left, limits.HTTP_METRIC_SLICE)):
        yield some
        await asyncio.sleep(0)


async def matching[T](items: Iterable[T], wanted: Callable[[T], object]) -> list[T]:
    """Return the items that are `wanted`."""
    return [item async for some in slices(items) for item in some if wanted(item)]


async def find_queues(engine: Engine, part: str = "", *, dead: bool) -> list[QueueInfo]:
    """Return the dead-letter queues, or all others, whose case-folded names contain `part`.

    The queues of large payloads are left out, because no consumer waits for their chunks.
    """
    return [
        info
        async for names in slices(engine.queue_names())
        for name in names
        if name.startswith(DEAD_PREFIX) is dead and part in name.casefold()
        if parse_queue(name) is None
        if (info := engine.queue(name)) is not None
    ]
