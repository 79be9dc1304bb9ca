"""Deletes reply queues whose clients have gone.

A client creates a reply queue for replies to it, and deletes it at its end. A client that is killed
can't do that, and nobody else will consume the queue, since each connection has one of its own. The
dead letters of a reply queue are deleted after it: they are messages that its client could not
open.
"""

from __future__ import annotations

import asyncio

from ciphermq._common.audit.trail import AuditTrail, NoTrail
from ciphermq.errors import NotFound, Refused
from ciphermq.protocol.ids import DEAD_PREFIX, reply_queue_owner
from ciphermq.server.engine.interface import Engine


class ReplyQueues:
    """The existing reply queues, and which of them had no consumer at the last check."""

    def __init__(self, audit: AuditTrail | None = None) -> None:
        """`audit`: the audit trail that records deletions."""
        self._audit = audit or NoTrail()
        self._names: dict[str, None] = {}
        self._unused: set[str] = set()

    def note(self, queue: str) -> None:
        """Remember an existing queue if it is a reply queue or the dead-letter queue of one."""
        source = queue.removeprefix(DEAD_PREFIX)
        if reply_queue_owner(source) is not None:
            self._names[source] = None

    async def watch(self, engine: Engine, seconds: float) -> None:
        """Delete reply queues that had no consumer for `seconds` to twice that.

        Ends when cancelled.
        """
        while True:
            await asyncio.sleep(seconds)
            await self.prune(engine)

    async def prune(self, engine: Engine) -> None:
        """Delete the reply queues that had no consumer at the last check and have none now.

        Then delete the dead letters of reply queues that no longer exist.
        """
        # This includes queues that were declared at another server, which may be gone for good.
        for queue in engine.queue_names():
            self.note(queue)
        before, self._unused = self._unused, set()
        for name in list(self._names):
            info = engine.queue(name)
            if info is None:
                if await _delete(engine, DEAD_PREFIX + name):
                    self._names.pop(name, None)
            elif info.consumers:
                continue
            elif name not in before:
                self._unused.add(name)
            elif await _delete(engine, name):
                owner = reply_queue_owner(name) or ""
                self._audit.note_client("unused reply queue deleted", owner, queue=name)


async def _delete(engine: Engine, name: str) -> bool:
    """Delete a queue unless it has consumers; return whether it is gone.

    The engine checks again: a cluster's consumer counts are stale, and 0 while a queue is slow.
    """
    try:
        await engine.delete_queue(name, if_unused=True)
    except NotFound:
        return True
    except Refused:
        return False  # it has a consumer again, or the broker is stopping
    return True
