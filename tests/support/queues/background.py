"""A broker in its own thread, for tests of commands that run their own event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from ciphermq._common import system
from ciphermq.transport.options import LinkOptions
from support.queues.broker import Broker, running_broker
from support.queues.deployment import Deployment
from support.waiting import TIMEOUT


@contextmanager
def background_broker(
    deployment: Deployment,
    *,
    options: LinkOptions | None = None,
    zmq: bool = False,
    on: Callable[..., Broker] = Broker,
    **sections: Mapping[str, Any],
) -> Iterator[Broker]:
    """Run the broker of `deployment` until the block ends.

    `sections` overrides its settings. With `zmq`, it also listens over ZeroMQ. `engines.py`
    explains `on`.
    """
    started = threading.Event()
    found: list[Broker] = []
    loop = system.new_standard_loop()
    stop = asyncio.Event()

    async def live() -> None:
        try:
            async with running_broker(deployment, options, zmq=zmq, on=on, **sections) as broker:
                found.append(broker)
                started.set()
                await stop.wait()
        finally:
            started.set()

    thread = threading.Thread(target=loop.run_until_complete, args=(live(),))
    thread.start()
    try:
        started.wait(TIMEOUT)
        yield found[0]
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join(TIMEOUT)
        loop.close()
