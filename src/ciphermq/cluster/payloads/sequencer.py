"""Keeps publishes in order that wait for PostgreSQL before they go on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from ciphermq.cluster.engine.publisher import ConfirmedPublisher
from ciphermq.errors import AfterRefusal
from ciphermq.server.engine.interface import Published, PublishRequest


class _Turns:
    """Publishes that go one after the other, and none after one that was refused."""

    __slots__ = ("lock", "refused", "waiting")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.refused = False
        self.waiting = 0


class PublishTurns:
    """The publishes that wait for their turn, by key."""

    def __init__(self, publisher: ConfirmedPublisher) -> None:
        """`publisher`: counts the bytes that wait."""
        self._publisher = publisher
        self._turns: dict[str, _Turns] = {}

    def __contains__(self, key: str) -> bool:
        """Whether any publish waits with this key."""
        return key in self._turns

    def take(
        self,
        key: str,
        publish: PublishRequest,
        work: Callable[[PublishRequest], Awaitable[Awaitable[Published]]],
    ) -> asyncio.Task[Published]:
        """Do `work` after what was published before with this key; it returns the rest, for which
        later ones don't wait."""
        turns = self._turns.setdefault(key, _Turns())
        turns.waiting += 1
        size = len(publish.sealed)
        self._publisher.pending_bytes += size

        async def run() -> Published:
            try:
                async with self._turn(key, turns):
                    rest = await work(publish)
            finally:
                self._publisher.relieve(size)
            return await rest

        return asyncio.get_running_loop().create_task(run())

    @asynccontextmanager
    async def _turn(self, key: str, turns: _Turns) -> AsyncIterator[None]:
        try:
            async with turns.lock:
                if turns.refused:
                    raise AfterRefusal("an earlier publish was refused; send this again after it")
                try:
                    yield
                except BaseException:
                    turns.refused = True
                    raise
        finally:
            turns.waiting -= 1
            # Not at once: what comes before a refusal is answered must be refused, too.
            asyncio.get_running_loop().call_soon(self._end_turns, key, turns)

    def _end_turns(self, key: str, turns: _Turns) -> None:
        if not turns.waiting and self._turns.get(key) is turns:
            del self._turns[key]


async def done(published: Published) -> Published:
    """Return the result of a publish that waits for nothing more."""
    return published
