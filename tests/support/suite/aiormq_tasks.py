"""Lets aiormq finish closing its connections before a test's event loop closes.

When a test ends, asyncio cancels the remaining tasks only once. If a connection is still open,
aiormq reacts with new tasks, which may never start. The warning "coroutine 'FutureStore.reject_all'
was never awaited" then fails a later test. A test's own client can't always avoid that, because
aiormq keeps a connection open if its caller is cancelled at the very end of the login.
"""

from __future__ import annotations

import asyncio
from asyncio.runners import _cancel_all_tasks
from types import FrameType

import pytest


def end(loop: asyncio.AbstractEventLoop, *, grace: float = 30) -> None:
    """End the loop's tasks until none of them belongs to aiormq.

    Fail the test if a connection of the product has not closed by itself within `grace` seconds.
    """
    left = {task for task, frame in _aiormq_frames(loop).items() if _serves_the_product(frame)}
    if left:
        _, left = loop.run_until_complete(asyncio.wait(left, timeout=grace))
    while _aiormq_frames(loop):
        _cancel_all_tasks(loop)
    if left:
        pytest.fail("the product has left a connection to RabbitMQ open", pytrace=False)


def _aiormq_frames(loop: asyncio.AbstractEventLoop) -> dict[asyncio.Task[object], FrameType]:
    """Return the outermost frame of each task that aiormq has started."""
    return {
        task: frame
        for task in asyncio.all_tasks(loop)
        for frame in task.get_stack(limit=1)
        if frame.f_globals.get("__package__") == "aiormq"
    }


def _serves_the_product(frame: FrameType) -> bool:
    return type(frame.f_locals.get("self")).__module__.startswith("ciphermq.")
