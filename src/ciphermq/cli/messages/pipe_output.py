"""Writes received batches to a pipe, and acks them only when the pipe's reader has used them.

A write to a pipe succeeds whether or not anybody will read the bytes. And a reader such as `head`
reads a whole buffer, uses a few lines, and exits. So a batch counts as used only when:

1. the reader has taken all of the batch's bytes out of the pipe,
2. the reader is still there a moment later, and
3. the reader has come back for more by then, unless the pipe has no more.

Writing goes on meanwhile. If the reader leaves, all other batches go back to their queue.
"""

from __future__ import annotations

import asyncio
import os
import stat
import sys
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from ciphermq._common import limits, system
from ciphermq._common.process.threads import in_daemon_thread
from ciphermq.cli.common.output import counted
from ciphermq.cli.messages.formats import Renderer
from ciphermq.errors import StoreError

if TYPE_CHECKING:
    from ciphermq.client.receiving.messages import Batch
    from ciphermq.client.receiving.receiver import Receiver

_READER_STAYS: Final = 0.05
"""How many seconds the reader must stay after it has read a batch."""

_LAST_WAIT: Final = 2.0
"""How many seconds a run that has ended waits for the reader, before it says so. After a signal,
the run waits no longer than this.
"""

_QUICK_READER: Final = 0.01
"""How many seconds the event loop may wait for room in the pipe. After that, a thread writes the
rest, so that the connection stays alive behind a slow reader. A thread for every write would cost a
third of the rate.
"""


def is_pipe(path: Path | None) -> bool:
    """Return whether `path`, or standard output if it is None, is a pipe."""
    if path is not None:
        return path.is_fifo()
    try:
        return stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode)
    except OSError:  # an in-memory stream has no file descriptor
        return False


class PipeOutput:
    """An `Output` whose caller passes the batches to `ack_when_read`, instead of acking them."""

    def __init__(self, path: Path | None, render: Renderer) -> None:
        """Open the named pipe `path`, or use standard output if it is None."""
        self._path = path
        self._descriptor = (
            sys.stdout.fileno() if path is None else system.open_path(path, os.O_WRONLY)
        )
        self._render = render
        self._rendered: list[bytes | memoryview] = []
        self._written = 0
        """How many bytes have gone into the pipe."""
        self._writing: Sequence[Batch] = ()
        """The batches that are not yet completely in the pipe."""
        self._unacked: deque[tuple[Batch, int]] = deque()
        """The written batches, each with the value of `_written` at its end."""
        self._unacked_messages = 0
        self._has_unacked = asyncio.Event()
        self._all_acked = asyncio.Event()
        self._all_acked.set()
        self._make_room: Callable[[], None] = lambda: None

    def write(self, batches: Sequence[Batch]) -> None:
        """Render the batches. `ack_when_read` writes them."""
        self._rendered += map(self._render, batches)

    async def copy(self, batch: Batch, source: Path) -> None:
        """Write the payload in the file `source`."""

        def copy() -> None:
            with source.open("rb") as file:
                while data := file.read(limits.MIB):
                    self._write(data)

        self._writing = [batch]
        await self._flush()
        await in_daemon_thread(copy)

    async def ack_when_read(self, batches: list[Batch]) -> None:
        """Finish writing the batches. They are acked later, when the reader has used them."""
        self._writing = batches
        await self._flush()
        self._writing = ()
        self._unacked += [(batch, self._written) for batch in batches]
        self._unacked_messages += sum(map(len, batches))
        self._all_acked.clear()
        self._has_unacked.set()
        self._make_room()

    async def _flush(self) -> None:
        rendered, self._rendered = self._rendered, []
        for data in rendered:
            rest = memoryview(data)
            while rest and (count := system.write_to_pipe(self._descriptor, rest, _QUICK_READER)):
                self._written += count
                rest = rest[count:]
            if rest:
                await in_daemon_thread(partial(self._write, rest))

    def _write(self, data: bytes | memoryview) -> None:
        rest = memoryview(data)
        while rest:
            count = os.write(self._descriptor, rest)
            self._written += count
            rest = rest[count:]

    @asynccontextmanager
    async def watching(
        self,
        receiver: Receiver,
        ack: Callable[[Batch], None],
        stop: asyncio.Event,
        count: int | None,
    ) -> AsyncIterator[None]:
        """Call `ack` for each batch that the reader has used, and wait for the rest at the end.

        If the reader leaves, set `stop`, and raise an error when the block ends. `count` is how
        many messages the run takes at most.
        """

        def make_room() -> None:
            # Written batches would otherwise use up the prefetch, and limit the rate.
            receiver.source.allow_for(min(self._unacked_messages, count or sys.maxsize))

        self._make_room = make_room
        watch = asyncio.create_task(self._ack_used_batches(ack, stop))
        try:
            try:
                yield
            except Exception:
                stop.set()
                raise
            finally:
                await self._wait_for_reader(stop, watch)
            if watch.done():
                watch.result()
        except OSError as error:
            if self._path is None or not system.is_broken_pipe(error):
                raise
            raise StoreError(f"{self._path} can't be written: {error.strerror}") from error
        finally:
            watch.cancel()
            await asyncio.gather(watch, return_exceptions=True)
            self._release_unacked()

    async def _ack_used_batches(self, ack: Callable[[Batch], None], stop: asyncio.Event) -> None:
        try:
            while await self._has_unacked.wait():
                taken = self._written - system.unread_in_pipe(self._descriptor)
                await asyncio.sleep(_READER_STAYS)
                written, unread = self._written, system.unread_in_pipe(self._descriptor)
                is_busy = unread > 0 and written - unread <= taken
                while self._unacked and self._unacked[0][1] <= taken and not is_busy:
                    batch, _ = self._unacked.popleft()
                    self._unacked_messages -= len(batch)
                    ack(batch)
                self._make_room()
                if not self._unacked:
                    self._has_unacked.clear()
                    self._all_acked.set()
        except Exception:
            stop.set()
            raise

    async def _wait_for_reader(self, stop: asyncio.Event, watch: asyncio.Task[None]) -> None:
        """Wait until all batches are acked or the reader has left. Only `stop` limits the wait."""
        acked = asyncio.create_task(self._all_acked.wait())
        has_said = False
        try:
            while True:
                done, _ = await asyncio.wait(
                    (acked, watch), timeout=_LAST_WAIT, return_when=asyncio.FIRST_COMPLETED
                )
                if done or stop.is_set():
                    return
                if not has_said:
                    has_said = True
                    _say("waiting until the pipe's reader has read the last messages")
        finally:
            acked.cancel()

    def _release_unacked(self) -> None:
        batches = [*(batch for batch, _ in self._unacked), *self._writing]
        if messages := sum(map(len, batches)):
            for batch in batches:
                batch.release()
            _say(
                f"{counted(messages, 'message')} went back to the queue, because the pipe's reader "
                "may not have used them. To take only some messages, use --count, and a reader "
                "that reads to the end, unlike `head`"
            )

    def close(self) -> None:
        """Close a named pipe; standard output stays open."""
        if self._path is not None:
            os.close(self._descriptor)


def _say(text: str) -> None:
    with suppress(OSError):  # standard error may be the same pipe
        print(f"ciphermq: {text}", file=sys.stderr)
