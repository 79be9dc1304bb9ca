"""Keeps senders away from a queue that is being deleted because it is empty.

RabbitMQ confirms a message that is on its way to a queue when the queue is deleted, and stores it
nowhere. So the deleting server first tells all servers. Until it has finished, they refuse batches
for that queue, and pass on no confirm for one. Clients send those again.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Final

from ciphermq.errors import Unavailable
from ciphermq.server.engine.rabbitmq.notices import ServerNotices

_BEGINS: Final = "deletion begins "
_ENDS: Final = "deletion ends "
_LONGEST: Final = 20.0
"""Seconds after which a queue is open again, if the deleting server has crashed."""
_NOTICE_TIMEOUT: Final = 5.0
"""RabbitMQ takes no notice during an alarm. It takes no batch then, either."""
_REMEMBERED: Final = 600.0
"""Seconds for which a deletion's end is kept: longer than a publish waits for its confirm."""


class DeletionFence:
    """The queues that any server is deleting with ``if_empty``."""

    def __init__(self, notices: ServerNotices) -> None:
        self._notices = notices
        self._ends: dict[str, float] = {}
        """When each deletion has ended, or will at the latest; the last changed comes last."""

    @asynccontextmanager
    async def around(self, name: str) -> AsyncIterator[None]:
        """Keep all servers' senders away from a queue."""
        self._set_end(name, _LONGEST)
        try:
            await self._notices.send_and_wait(_BEGINS + name, _NOTICE_TIMEOUT)
            yield
        finally:
            self._set_end(name, 0)
            self._notices.send(_ENDS + name)

    def on_notice(self, notice: str) -> None:
        """Follow a deletion that a server has announced."""
        if notice.startswith(_BEGINS):
            self._set_end(notice.removeprefix(_BEGINS), _LONGEST)
        elif notice.startswith(_ENDS):
            self._set_end(notice.removeprefix(_ENDS), 0)

    def _set_end(self, name: str, seconds: float) -> None:
        now, ends = time.monotonic(), self._ends
        ends.pop(name, None)
        ends[name] = now + seconds
        while ends[oldest := next(iter(ends))] < now - _REMEMBERED:
            del ends[oldest]

    def check(self, queues: Iterable[str], since: float) -> None:
        """Raise `Unavailable` if one of the queues was being deleted at or after `since`."""
        for name in queues if self._ends else ():
            if self._ends.get(name, 0) > since:
                raise Unavailable(f"queue {name!r} is being deleted; send the batch again")
