"""Makes all servers refuse batches for a queue while it is being deleted with ``if_empty``.

If a queue is deleted while a message is on its way there, RabbitMQ confirms the message but stores
it nowhere. So the deleting server first notifies all servers. Until the deletion has finished, they
refuse new batches for that queue, and hold back the confirms of batches in flight. The deletion's
outcome then decides whether such a confirm can be trusted.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from ciphermq.cluster.engine.peers.notices import ServerNotices
from ciphermq.errors import Unavailable

_BEGINS: Final = "deletion begins "
_ENDS: Final = "deletion ends "
"""The prefix of the notice that tells all servers that a deletion has ended. The deletion's outcome
and the queue's name follow.
"""
_FENCE_TIMEOUT: Final = 60.0
"""Seconds after which servers accept batches for a queue again even if they haven't heard that its
deletion has ended. The deleting server may have crashed. A deletion's own timeouts, for announcing
it and for checking the queue, add up to less than this.
"""
_NOTICE_TIMEOUT: Final = 5.0
"""Seconds to wait for RabbitMQ to confirm the notice that announces a deletion. During a memory or
disk alarm, RabbitMQ doesn't accept the notice. It is still safe to go on with the deletion then,
because RabbitMQ accepts no batches either.
"""
_OUTCOME_TTL: Final = 600.0
"""Seconds for which a deletion's outcome is remembered. This is longer than a publish waits for its
confirm."""


class DeletionOutcome(StrEnum):
    """How a queue's deletion has ended.

    That decides whether the batches that RabbitMQ confirmed during the deletion are stored.
    """

    KEPT = "kept"
    """The queue was not deleted, so it holds all batches that RabbitMQ confirmed meanwhile."""
    DELETED = "deleted"
    """The queue was deleted while it was empty. Any batch that RabbitMQ confirmed during the
    deletion was not stored in it.
    """
    UNKNOWN = "unknown"


@dataclass
class FencedDeletion:
    """A deletion that is under way."""

    deadline: float
    outcome: DeletionOutcome = DeletionOutcome.KEPT
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class DeletionFence:
    """Tracks the queues that any server is deleting with ``if_empty``."""

    def __init__(self, notices: ServerNotices) -> None:
        self._notices = notices
        self._running: dict[str, FencedDeletion] = {}
        self._ended: dict[str, tuple[float, DeletionOutcome]] = {}
        """For each queue, the end time and outcome of its last deletion, ignoring deletions that
        kept the queue. The entries are in order of time, oldest first.
        """

    @asynccontextmanager
    async def around(self, name: str) -> AsyncIterator[FencedDeletion]:
        """Make all servers refuse batches for a queue during the block.

        The caller deletes the queue in the block, and records the result in the `outcome` of the
        yielded object. All servers are told that outcome when the block ends, even if it raises.
        """
        deletion = self._begin(name)
        try:
            await self._notices.send_and_wait(_BEGINS + name, _NOTICE_TIMEOUT)
            yield deletion
        finally:
            self._end(name, deletion.outcome)
            self._notices.send(f"{_ENDS}{deletion.outcome} {name}")

    def on_notice(self, notice: str) -> None:
        """Track the start or end of a deletion that a server has announced."""
        if notice.startswith(_BEGINS):
            self._begin(notice.removeprefix(_BEGINS))
        elif notice.startswith(_ENDS):
            word, _, name = notice.removeprefix(_ENDS).partition(" ")
            known = word in set(DeletionOutcome)
            self._end(name, DeletionOutcome(word) if known else DeletionOutcome.UNKNOWN)

    def _begin(self, name: str) -> FencedDeletion:
        deletion = self._running.setdefault(name, FencedDeletion(0.0))
        deletion.deadline = time.monotonic() + _FENCE_TIMEOUT
        return deletion

    def _end(self, name: str, outcome: DeletionOutcome) -> None:
        # A server also receives its own notices. If this notice is ours, `around` has already ended
        # the deletion.
        if (deletion := self._running.pop(name, None)) is None:
            return
        deletion.ended.set()
        if outcome is not DeletionOutcome.KEPT:
            now, ended = time.monotonic(), self._ended
            ended.pop(name, None)
            ended[name] = now, outcome
            while ended[oldest := next(iter(ended))][0] < now - _OUTCOME_TTL:
                del ended[oldest]

    def _under_way(self, name: str) -> FencedDeletion | None:
        deletion = self._running.get(name)
        if deletion is not None and deletion.deadline <= time.monotonic():
            self._end(name, DeletionOutcome.UNKNOWN)
            return None
        return deletion

    def check(self, queues: Iterable[str]) -> None:
        """Raise `Unavailable` if one of the queues is being deleted."""
        for name in queues if self._running else ():
            if self._under_way(name) is not None:
                raise _send_again(name)

    async def check_confirm(self, queues: Sequence[str], since: float, *, needs_all: bool) -> None:
        """Check that a batch that RabbitMQ has confirmed was not lost in a queue's deletion.

        Wait for any deletions of `queues` to end, and raise `Unavailable` if the batch may be lost.

        `since` is when the batch was published, by `time.monotonic`. `needs_all` is True if the
        sender addressed the queues directly, so that each of them must have the batch. For a batch
        that was sent through an exchange, one queue is enough.
        """
        deleted = []
        for name in queues if self._running or self._ended else ():
            while (deletion := self._under_way(name)) is not None:
                with suppress(TimeoutError):
                    async with asyncio.timeout(deletion.deadline - time.monotonic()):
                        await deletion.ended.wait()
            at, outcome = self._ended.get(name, (since, DeletionOutcome.KEPT))
            if at > since and outcome is DeletionOutcome.UNKNOWN:
                raise _send_again(name)
            if at > since:
                deleted.append(name)
        if deleted and (needs_all or len(deleted) == len(queues)):
            raise _send_again(deleted[0])


def _send_again(name: str) -> Unavailable:
    return Unavailable(f"queue {name!r} is being deleted; send the batch again")
