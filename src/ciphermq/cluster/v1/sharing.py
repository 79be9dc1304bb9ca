"""Lets others have what clients of 1.x can't take.

RabbitMQ gives each reader of a queue whatever comes next. A reader whose clients speak 1.x also
gets sealed messages, for which another client may wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.cluster.engine.connections import FAILURES
from ciphermq.cluster.engine.reader import QueueReader, QueueReaders
from ciphermq.errors import Refused

_EVERY: Final = 1.0

_log = get_logger("engine")


async def share_sealed(
    readers: QueueReaders,
    others_read: Callable[[QueueReader], bool],
    return_sealed: Callable[[QueueReader], Awaitable[None]],
) -> None:
    """Return sealed messages from readers for 1.x, from time to time, if others read the queue."""
    while True:
        await asyncio.sleep(_EVERY)
        for reader in readers:
            if not reader.queue.consumers.only_foreign:
                continue
            reader.adjust()  # more may come now, so that these messages hold up no others
            if reader.queue.messages > reader.queue.foreign_messages and others_read(reader):
                try:
                    await return_sealed(reader)
                except (Refused, *FAILURES) as error:
                    _log.warning("messages can't be returned now", reason=str(error))
