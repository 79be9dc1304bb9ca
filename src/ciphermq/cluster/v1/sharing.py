"""Requeues the sealed messages that were prefetched for CipherMQ 1.x clients.

Those clients can't read the sealed batches of this version. But RabbitMQ gives each reader of a
queue whatever message comes next. So a reader whose consumers speak only 1.x also gets sealed
messages, which another client may be waiting for.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.cluster.engine.nodes.connections import FAILURES
from ciphermq.cluster.engine.reading.reader import QueueReader, QueueReaders
from ciphermq.errors import Refused

_INTERVAL: Final = 1.0

_log = get_logger("engine")


async def share_sealed(
    readers: QueueReaders,
    is_shared: Callable[[QueueReader], bool],
    requeue_sealed: Callable[[QueueReader], Awaitable[None]],
) -> None:
    """Regularly requeue the sealed batches that were prefetched for 1.x clients.

    Those clients can't read them. The batches are requeued only if other clients consume the queue
    too.
    """
    outage = OutageLog(_log, "messages can be requeued again")
    while True:
        await asyncio.sleep(_INTERVAL)
        for reader in readers:
            if not reader.queue.consumers.only_foreign:
                continue
            reader.adjust()  # raise the prefetch, so that sealed messages don't block 1.x messages
            if reader.queue.messages > reader.queue.foreign_messages and is_shared(reader):
                try:
                    await requeue_sealed(reader)
                except (Refused, *FAILURES) as error:
                    outage.warning("messages can't be requeued now", reason=str(error))
                else:
                    outage.end()
