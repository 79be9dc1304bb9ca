"""How far a move is: counted by what moves the messages, written down twice a second."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import msgspec

from ciphermq._common.background import restarting
from ciphermq._common.telemetry import get_logger
from ciphermq._common.threads import in_thread
from ciphermq.server.storage.move_note import MoveFile, MoveNote, MoveStep

_WRITE_INTERVAL: Final = 0.5
_POLL_INTERVAL: Final = 0.05
_STALL_TIMEOUT: Final = 15.0
"""Seconds without a moved message after which `finish` stops waiting for partly moved queues."""

_log = get_logger("move")


class LeftMessages(NamedTuple):
    """The messages that have not moved yet."""

    to_move: int
    """All messages that can move, including those not yet due."""
    delayed: int
    kept: Mapping[str, int]
    """The messages that can't move, by queue."""


class MoveProgress:
    """Keeps the note of a move up to date."""

    def __init__(self, file: MoveFile, note: MoveNote, left: Callable[[], LeftMessages]) -> None:
        self._file = file
        self._written = note
        self._left = left
        self._writing = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self.step = note.step
        self.moved = note.moved
        """Messages that have moved."""
        self.chunks = 0
        """Chunks of large payloads that have moved."""
        self.problem = ""
        """Why nothing moves now."""
        self.finishing = False
        """Whether no further queue may begin to move."""
        self._partly_moved: set[str] = set()
        self.roomy = set(note.roomy)
        """Queues that have begun to move, with enough capacity for all their moved messages."""

    async def begin(self) -> None:
        """Write down that messages move, now and from time to time."""
        await self._write(MoveStep.MOVING)
        self._task = asyncio.get_running_loop().create_task(restarting(self._keep_writing))

    async def _keep_writing(self) -> None:
        while self.step is not MoveStep.DONE:
            await asyncio.sleep(_WRITE_INTERVAL)
            await self._write(MoveStep.MOVING)

    async def stop(self) -> None:
        """Write down how far the move is, for the last time unless it is `done`."""
        if self._task is not None:
            # A cancelled write may be dropped, or may end after the last one.
            async with self._writing:
                self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
            await self._write(MoveStep.MOVING)

    @contextmanager
    def moving(self, queue: str) -> Iterator[None]:
        """Count a queue as partly moved during the block."""
        self._partly_moved.add(queue)
        try:
            yield
        finally:
            self._partly_moved.discard(queue)

    def chunk_moved(self) -> None:
        """Count a chunk of a large payload."""
        self.chunks += 1

    async def finish(self) -> None:
        """Let no further queue begin, and return when none is partly moved.

        While nothing moves, this does not wait for long: the cluster may have failed.
        """
        self.finishing = True
        loop = asyncio.get_running_loop()
        moved, since = (self.moved, self.chunks), loop.time()
        while self._partly_moved:
            await asyncio.sleep(_POLL_INTERVAL)
            if (self.moved, self.chunks) != moved:
                moved, since = (self.moved, self.chunks), loop.time()
            elif loop.time() - since > _STALL_TIMEOUT:
                _log.warning(
                    "queues are partly moved and have stalled: if they move back, their order "
                    "changes, with the moved messages last",
                    queues=sorted(self._partly_moved),
                    reason=self.problem,
                )
                return

    async def done(self) -> None:
        """Write down that the move is complete."""
        await self._write(MoveStep.DONE)

    async def _write(self, step: MoveStep) -> None:
        async with self._writing:
            if self.step is MoveStep.DONE:
                return
            self.step, left = step, self._left()
            note = msgspec.structs.replace(
                self._written,
                step=step,
                moved=self.moved,
                left=left.to_move,
                delayed=left.delayed,
                kept=dict(left.kept),
                roomy=sorted(self.roomy),
                reason=self.problem,
            )
            if note != self._written:
                self._written = note
                await in_thread(self._file.update, note)


def fail_after(
    work: Coroutine[Any, Any, None], on_failure: Callable[[Exception], None]
) -> asyncio.Task[None]:
    """Start `work`, and call `on_failure` with the error that ends it, if there is one."""

    def ended(task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        if isinstance(error, Exception):
            on_failure(error)

    task = asyncio.get_running_loop().create_task(work)
    task.add_done_callback(ended)
    return task
