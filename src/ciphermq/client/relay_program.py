"""Runs an Outbox's relay as a program of its own.

``ciphermq outbox relay`` and ``manage.py ciphermq_relay`` use this module.

Unlike `Relay.run`, this also covers the time before the broker first answers. Health checks and
signals must work during that time too.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import AsyncExitStack, suppress
from typing import Any

from ciphermq._common import limits
from ciphermq._common.process import greenlets
from ciphermq._common.process.signals import stopping_on_signals
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.client.client import Client
from ciphermq.client.connecting import connect
from ciphermq.client.connection.backoff import Backoff
from ciphermq.client.outbox.base import OutboxBase
from ciphermq.client.outbox.relay.monitoring import monitoring
from ciphermq.client.outbox.store import OutboxStore
from ciphermq.errors import TlsFailed
from ciphermq.identity.identity import Identity

_log = get_logger("client.connection")


def run_relay(
    outbox: OutboxStore[Any],
    url: str | None = None,
    http: str | None = None,
    *,
    identity: Identity | None = None,
    timeout: float = limits.REQUEST_TIMEOUT,
) -> None:
    """Send the Outbox's messages until SIGTERM or Ctrl-C. See `Relay.run`.

    If the Outbox has an identity of its own, that is the default for `identity`.
    """
    if identity is None and (keys := outbox.keys) is not None:
        identity = keys.identity

    async def relay_until_stopped() -> None:
        async with AsyncExitStack() as stack:
            monitor = None
            if http is not None:
                monitor = await stack.enter_async_context(monitoring(outbox, http))
            client = await stack.enter_async_context(await _wait_for_broker(url, identity, timeout))
            relay = client.relay(OutboxBase(outbox), standby=True)
            if monitor is not None:
                monitor.relay = relay
            await relay.run()

    async def main() -> None:
        loop, task = asyncio.get_running_loop(), asyncio.create_task(relay_until_stopped())
        with (
            stopping_on_signals(lambda: loop.call_soon_threadsafe(task.cancel)),
            suppress(asyncio.CancelledError),
        ):
            await task

    with asyncio.Runner(loop_factory=greenlets.new_event_loop) as runner:
        runner.run(main())


async def _wait_for_broker(url: str | None, identity: Identity | None, limit: float) -> Client:
    """Connect, and retry forever, even if a TLS handshake times out or the CRL has expired."""
    backoff = Backoff()
    outage = OutageLog(_log, None)
    while True:
        try:
            return await connect(url, identity=identity, wait=math.inf, request_timeout=limit)
        except TlsFailed as error:
            if not error.temporary:
                raise
            outage.warning("waiting for the broker", reason=str(error))
        await asyncio.sleep(backoff.next())
