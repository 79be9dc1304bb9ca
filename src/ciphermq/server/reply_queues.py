"""Deletes reply queues whose clients have gone.

A client creates a reply queue for the replies that it awaits, and deletes the queue when it closes.
A client that is killed can't do that, and nobody else will consume the queue, since each connection
has one of its own. After a reply queue is deleted, its dead letters are deleted too. They are
replies that its client could not decrypt or verify.

In a cluster, each new queue costs RabbitMQ a Raft group, and its name stays in RabbitMQ's memory.
So when a client closes, a cluster's server keeps the client's reply queue, and gives it to that
client's next connection. Only the server that has kept the queue hands it out again, so two
connections never get the same queue.
"""

from __future__ import annotations

import asyncio

from ciphermq.audit.trail import AuditTrail, NoTrail
from ciphermq.errors import NotFound, Refused
from ciphermq.protocol.ids import DEAD_PREFIX, reply_queue_owner
from ciphermq.server.engine.interface import Engine


class ReplyQueues:
    """The existing reply queues, and which of them had no consumer at the last check."""

    def __init__(self, audit: AuditTrail | None = None, *, reuses: bool = False) -> None:
        """Create the tracker. Deletions are recorded in `audit`, and `reuses` enables reuse."""
        self._reuses = reuses
        self._returned: dict[str, dict[str, None]] = {}
        """For each client, the reply queues that it has handed back for reuse, oldest first."""
        self._audit = audit or NoTrail()
        self._names: dict[str, None] = {}
        self._unused: set[str] = set()

    def note(self, queue: str) -> None:
        """Remember an existing queue if it is a reply queue or the dead-letter queue of one."""
        source = queue.removeprefix(DEAD_PREFIX)
        if reply_queue_owner(source) is not None:
            self._names[source] = None

    def keeps(self, queue: str) -> bool:
        """Whether `queue` is a reply queue and this server reuses reply queues.

        If so, the server keeps the queue when its client has finished with it, instead of deleting
        it.
        """
        return self._reuses and reply_queue_owner(queue) is not None

    def keep(self, queue: str) -> None:
        """Keep a reply queue that its client has finished with, so that the client can reuse it."""
        self._returned.setdefault(reply_queue_owner(queue) or "", {})[queue] = None
        self.note(queue)

    def unused(self, engine: Engine, wanted: str) -> str | None:
        """Return a reply queue that its owner can reuse instead of declaring the queue `wanted`.

        Returns None if this server has kept no queue for that client.
        """
        returned = self._returned.get(reply_queue_owner(wanted) or "", {})
        return next((name for name in reversed(returned) if engine.queue(name) is not None), None)

    def take(self, queue: str) -> None:
        """Remove a queue from those kept for reuse, because it is in use again or was deleted."""
        owner = reply_queue_owner(queue) or ""
        self._returned.get(owner, {}).pop(queue, None)
        if not self._returned.get(owner):
            self._returned.pop(owner, None)
        self._unused.discard(queue)

    async def watch(self, engine: Engine, seconds: float) -> None:
        """Delete each reply queue after it has had no consumer for one to two times `seconds`.

        Ends when cancelled.
        """
        while True:
            await asyncio.sleep(seconds)
            await self.prune(engine)

    async def prune(self, engine: Engine) -> None:
        """Delete the reply queues that had no consumer at the last check and have none now.

        Then delete the dead letters of reply queues that no longer exist.
        """
        # Also track queues that were declared at another server, since that server may be gone for
        # good.
        for queue in engine.queue_names():
            self.note(queue)
        before, self._unused = self._unused, set()
        for name in list(self._names):
            info = engine.queue(name)
            if info is None:
                self.take(name)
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

    The engine checks for consumers once more. In a cluster the counts that we saw may be stale, and
    they show no consumers while a queue is slow to answer.
    """
    try:
        await engine.delete_queue(name, if_unused=True)
    except NotFound:
        return True
    except Refused:
        return False  # it has a consumer again, or the broker is stopping
    return True
