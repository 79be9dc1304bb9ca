"""Holds back publishes to queues whose older messages are still moving here from another engine.

A publish to such a queue must not overtake the older messages, so it waits. For most queues that
takes milliseconds. After `_WAIT_TIMEOUT` the publish is refused instead, and its sender resends it.
The wait must be short, because until a publish is answered, later publishes on the same connection
can't be confirmed, whichever queue they go to.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from ciphermq.errors import Unavailable

_WAIT_TIMEOUT: Final = 1.0
"""Seconds for which a publish may wait for its queue's older messages to arrive from another
engine. After that, the publish is refused.
"""
_REFUSAL_WINDOW: Final = 0.05
"""After one of a client's publishes is refused, its further publishes are refused too for this many
seconds. The client may have sent them before it learnt of the refusal, and they must not overtake
the refused batch.
"""


class _HeldPublish:
    """A publish that waits until its queues' older messages have arrived from another engine."""

    __slots__ = ("client", "future", "goes", "queues")

    def __init__(self, client: str, queues: frozenset[str], future: asyncio.Future[None]) -> None:
        self.client = client
        self.queues = queues
        self.future = future
        self.goes = False


class Arrivals:
    """Tracks the messages still to come from another engine, and the publishes waiting for them."""

    def __init__(self) -> None:
        self.expected = False
        """Whether queues have begun to move here from another engine. Until then, no publish has to
        call `wait`.
        """
        self.moving = False
        """Whether a move from another engine is still unfinished. This can be so even after `done`
        was called for every queue, because delayed and expired messages may arrive later.
        """
        self._left: dict[str, int] = {}
        self._held: dict[_HeldPublish, None] = {}
        self._refused: dict[str, asyncio.TimerHandle] = {}
        self._released = 0
        """The number of publishes whose wait is over, but whose tasks have not run again yet."""

    def __bool__(self) -> bool:
        """Whether a new publish must call `wait` first, so that it doesn't overtake anything.

        It could overtake messages that are still coming from another engine, or earlier publishes
        that were just refused or released.
        """
        return bool(self._left or self._refused or self._released)

    # --- for what moves the messages ----------------------------------------------------------

    def expect(self, queue: str, messages: int) -> None:
        """Note how many messages will arrive in a queue from the other engine."""
        self.expected = True
        self._left[queue] = messages

    def arrived(self, queue: str, messages: int) -> None:
        """Note how many of the expected messages have arrived."""
        if queue in self._left:
            self._left[queue] = max(0, self._left[queue] - messages)

    def done(self, queue: str) -> None:
        """Allow publishes to the queue, because all of its older messages have arrived."""
        if self._left.pop(queue, None) is None:
            return
        before: list[_HeldPublish] = []
        for held in list(self._held):
            if self._may_proceed(held.client, held.queues, before):
                del self._held[held]
                if not held.future.done():
                    held.future.set_result(None)
                    held.goes = True
                    self._released += 1
            else:
                before.append(held)

    # --- for the engine -----------------------------------------------------------------------

    def left(self, queue: str) -> int:
        """Return how many of a queue's messages are still to come from the other engine."""
        return self._left.get(queue, 0)

    def require(self, queue: str) -> None:
        """Raise `Unavailable` if messages are still to come into the queue from another engine."""
        if queue in self._left:
            raise self._refusal(queue)

    async def wait(self, client: str, queues: Iterable[str]) -> None:
        """Wait until a client may publish to these queues. Calls return in their original order.

        Raises `Unavailable` after `_WAIT_TIMEOUT`, or if a publish of this client was just refused.
        """
        wanted = frozenset(queues)
        if client in self._refused:
            raise self._refusal(*wanted)
        if self._may_proceed(client, wanted, self._held):
            if self._released:
                await self._yield_to_released()
            return
        loop = asyncio.get_running_loop()
        held = _HeldPublish(client, wanted, loop.create_future())
        self._held[held] = None
        timer = loop.call_later(_WAIT_TIMEOUT, self._refuse, held)
        try:
            await held.future
        finally:
            timer.cancel()
            self._held.pop(held, None)
            self._released -= held.goes

    async def _yield_to_released(self) -> None:
        """Yield to the event loop, so that older publishes whose wait has just ended run first."""
        self._released += 1
        try:
            await asyncio.sleep(0)
        finally:
            self._released -= 1

    def _may_proceed(
        self, client: str, queues: frozenset[str], before: Iterable[_HeldPublish]
    ) -> bool:
        """Whether a publish may go ahead now.

        It must wait if older messages for its `queues` are still to come from another engine, or if
        the same client has an earlier publish in `before` that goes to any of these queues.
        """
        return self._left.keys().isdisjoint(queues) and not any(
            each.client == client and each.queues & queues for each in before
        )

    def _refuse(self, late: _HeldPublish) -> None:
        """Refuse a publish that has waited too long, and its client's other waiting publishes."""
        client = late.client
        for held in [each for each in self._held if each.client == client]:
            del self._held[held]
            if not held.future.done():
                held.future.set_exception(self._refusal(*held.queues))
        if (before := self._refused.get(client)) is not None:
            before.cancel()
        loop = asyncio.get_running_loop()
        self._refused[client] = loop.call_later(_REFUSAL_WINDOW, self._refused.pop, client)

    def _refusal(self, *queues: str) -> Unavailable:
        name = next((each for each in queues if each in self._left), queues[0])
        return Unavailable(
            f"queue {name!r} is being moved to this engine, and {self.left(name)} older messages "
            "come first; send it again"
        )
