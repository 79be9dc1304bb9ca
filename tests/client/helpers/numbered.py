"""Batches that are numbered as an Outbox numbers them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from ciphermq import Client
from ciphermq.client.sending.publisher import PublishStream
from ciphermq.client.sending.sealing import Route
from ciphermq.protocol.body import Body
from ciphermq.protocol.numbering import Numbering


async def publish(client: Client, payloads: Sequence[bytes], numbering: Numbering) -> bytes:
    """Send one batch to bob, and return it once it is confirmed."""
    sealer, route = client._sealer, Route("bob")
    body = Body.of_payloads(payloads, 0)
    sealed = await sealer.seal(body, route, await sealer.keys(route.to), numbering=numbering)
    done: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    client._publisher.send(PublishStream(1), sealed.data, done.set_result)
    assert await done is None
    return sealed.data
