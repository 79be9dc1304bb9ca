"""Queues whose older messages are still on their way here, from another engine.

A publish to such a queue must not overtake them, so it waits. Most queues need milliseconds. After
`_WAIT_TIMEOUT` the publish is refused instead, and its sender sends it again: until a publish is
answered, later ones of the same connection can't be confirmed, whichever queue they go to.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from ciphermq.errors import Unavailable

_WAIT_TIMEOUT: Final = 1.0
"""Seconds that a publish waits for older messages before it is refused."""
_REFUSAL_WINDOW: Final = 0.05
"""Seconds that a refusal may take to reach its client. The client's publishes in that time are
refused too, or they could overtake the refused batch."""


class _HeldPublish:
    """A publish that waits."""

    __slots__ = ("client", "future", "goes", "queues")

    def __init__(self, client: str, queues: frozenset[str], future: asyncio.Future[None]) -> None:
        self.client = client
        self.queues = queues
        self.future = future
        self.goes = False


class Arrivals:
    """The messages that other engines still hold for this one's queues, and the publishes that
    wait.
    """

    def __init__(self) -> None:
        self.expected = False
        """Whether a move to this engine has begun; until then no publish calls `wait`."""
        self.moving = False
        """Whether a move is unfinished. Delayed and expired messages may come after `done`."""
        self._left: dict[str, int] = {}
        self._held: dict[_HeldPublish, None] = {}
        self._refused: dict[str, asyncio.TimerHandle] = {}
        self._going = 0
        """Publishes that were released and have not run yet."""

    def __bool__(self) -> bool:
        """Whether publishes have to call `wait`, if only to keep their order."""
        return bool(self._left or self._refused or self._going)

    # --- for what moves the messages ----------------------------------------------------------

    def expect(self, queue: str, messages: int) -> None:
        """Note how many messages are to come into a queue."""
        self.expected = True
        self._left[queue] = messages

    def arrived(self, queue: str, messages: int) -> None:
        """Note how many of the expected messages have arrived."""
        if queue in self._left:
            self._left[queue] = max(0, self._left[queue] - messages)

    def done(self, queue: str) -> None:
        """Let publishes into the queue: everything older is here."""
        if self._left.pop(queue, None) is None:
            return
        before: list[_HeldPublish] = []
        for held in list(self._held):
            if self._may_go(held.client, held.queues, before):
                del self._held[held]
                if not held.future.done():
                    held.future.set_result(None)
                    held.goes = True
                    self._going += 1
            else:
                before.append(held)

    # --- for the engine -----------------------------------------------------------------------

    def left(self, queue: str) -> int:
        """Return how many messages are still to come."""
        return self._left.get(queue, 0)

    def require(self, queue: str) -> None:
        """Raise `Unavailable` if anything is still to come into the queue."""
        if queue in self._left:
            raise self._why(queue)

    async def wait(self, client: str, queues: Iterable[str]) -> None:
        """Return when a client may publish to these queues, in the order of the calls.

        Raises `Unavailable` if that takes long.
        """
        wanted = frozenset(queues)
        if client in self._refused:
            raise self._why(*wanted)
        if self._may_go(client, wanted, self._held):
            if self._going:
                await self._go_last()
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
            self._going -= held.goes

    async def _go_last(self) -> None:
        """Yield to the released publishes, which are older and about to wake up."""
        self._going += 1
        try:
            await asyncio.sleep(0)
        finally:
            self._going -= 1

    def _may_go(self, client: str, queues: frozenset[str], before: Iterable[_HeldPublish]) -> bool:
        """Whether a publish needn't wait for older messages, nor for an earlier one of its
        client."""
        return self._left.keys().isdisjoint(queues) and not any(
            each.client == client and each.queues & queues for each in before
        )

    def _refuse(self, late: _HeldPublish) -> None:
        """Refuse a publish, and all that its client has sent after it."""
        client = late.client
        for held in [each for each in self._held if each.client == client]:
            del self._held[held]
            if not held.future.done():
                held.future.set_exception(self._why(*held.queues))
        if (before := self._refused.get(client)) is not None:
            before.cancel()
        loop = asyncio.get_running_loop()
        self._refused[client] = loop.call_later(_REFUSAL_WINDOW, self._refused.pop, client)

    def _why(self, *queues: str) -> Unavailable:
        name = next((each for each in queues if each in self._left), queues[0])
        return Unavailable(
            f"queue {name!r} is being moved to this engine, and {self.left(name)} older messages "
            "come first; send it again"
        )
