"""Keeps the order of publishes that have to wait for PostgreSQL."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from ciphermq.cluster.engine.publishing.publisher import ConfirmedPublisher
from ciphermq.errors import AfterRefusal
from ciphermq.server.engine.interface import Published, PublishRequest


class _Sequence:
    """The state of the publishes that have the same key, and so run one after the other.

    Once one of them is refused, those that wait behind it fail too.
    """

    __slots__ = ("lock", "refused", "waiting")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.refused = False
        self.waiting = 0


class PublishSequencer:
    """Runs publishes that have the same key one after the other."""

    def __init__(self, publisher: ConfirmedPublisher) -> None:
        """Create the sequencer. The publishes that wait here count in `publisher.pending_bytes`."""
        self._publisher = publisher
        self._sequences: dict[str, _Sequence] = {}

    def __contains__(self, key: str) -> bool:
        """Return whether any publish with this key is waiting or running."""
        return key in self._sequences

    def submit(
        self,
        key: str,
        publish: PublishRequest,
        work: Callable[[PublishRequest], Awaitable[Awaitable[Published]]],
    ) -> asyncio.Task[Published]:
        """Run `work` after the earlier publishes with the same key.

        `work` starts the publish, and returns an awaitable for its result. The next publish with
        this key may start as soon as `work` has returned, without waiting for that result.
        """
        sequence = self._sequences.setdefault(key, _Sequence())
        sequence.waiting += 1
        size = len(publish.sealed)
        self._publisher.pending_bytes += size

        async def run() -> Published:
            try:
                async with self._in_order(key, sequence):
                    rest = await work(publish)
            finally:
                self._publisher.release(size)
            return await rest

        return asyncio.get_running_loop().create_task(run())

    @asynccontextmanager
    async def _in_order(self, key: str, sequence: _Sequence) -> AsyncIterator[None]:
        try:
            async with sequence.lock:
                if sequence.refused:
                    raise AfterRefusal("an earlier publish was refused; send this again after it")
                try:
                    yield
                except BaseException:
                    sequence.refused = True
                    raise
        finally:
            sequence.waiting -= 1
            # Forget the sequence only in the next loop iteration. If a publish was refused, its
            # client hasn't been told yet. Publishes that arrive until then must fail too, or they
            # would overtake the refused one.
            asyncio.get_running_loop().call_soon(self._forget, key, sequence)

    def _forget(self, key: str, sequence: _Sequence) -> None:
        if not sequence.waiting and self._sequences.get(key) is sequence:
            del self._sequences[key]


async def done(published: Published) -> Published:
    """Wrap the result of a finished publish in an awaitable."""
    return published
