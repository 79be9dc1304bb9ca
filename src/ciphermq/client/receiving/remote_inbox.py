"""Lets an asynchronous receiver use an Inbox on another machine without blocking its event loop."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Callable, Sequence

from ciphermq._common.shielding import shield
from ciphermq.client.receiving.acks import AckFlusher, BatchAcks
from ciphermq.client.receiving.inbox_base import InboxBase
from ciphermq.client.receiving.messages import Batch
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.client.receiving.seen_numbers import SeenStreams, Sighting
from ciphermq.protocol.bitmap import Bitmap


class RemoteInbox(InboxBase):
    """An Inbox that any thread may use, and whose methods have asynchronous variants."""

    def is_thread_safe(self) -> bool:
        return True

    @abstractmethod
    def is_outage(self, error: BaseException, message_id: str = "") -> bool:
        """Internal: probe the database, to find out whether an outage caused a handler's error.

        Returns True if so, which means that the message is not at fault. This call blocks.
        """

    @abstractmethod
    async def admit_async(
        self, arrivals: Sequence[UnsealedBatch], flusher: AckFlusher
    ) -> list[Batch]:
        """Internal: do what `admit` does.

        Returns the batches to deliver to the application. Raises `InboxError`. Cancellation:
        nothing is admitted.
        """

    @abstractmethod
    async def knows_async(self, arrival: UnsealedBatch) -> bool:
        """Internal: do what `knows` does.

        Returns True if all of the batch's messages are done or the Inbox refuses it. Raises
        `InboxError`. Cancellation: changes nothing.
        """

    @abstractmethod
    async def finish_async(
        self, done: Sequence[tuple[BatchAcks, Bitmap]], sightings: Sequence[Sighting] = ()
    ) -> None:
        """Internal: do what `finish` does.

        `done`: the ack state of each batch, with its done messages. `sightings`: the sequence
        numbers of further messages, such as nacked ones. Raises `InboxError`. Cancellation: the
        transaction may still be committed.
        """

    @abstractmethod
    async def review_async[T](
        self, queue: str, sightings: Sequence[Sighting], change: Callable[[SeenStreams], T]
    ) -> T:
        """Internal: do what `review` does.

        `sightings`: the sequence numbers of settled messages that are not stored yet. `change`:
        called in another thread with the queue's record of sequence numbers. Returns what `change`
        has returned. Raises `InboxError`. Cancellation: the transaction may still be committed.
        """


class BackgroundCommits:
    """Commits a receiver's acks to a remote Inbox in a task, since `Message.ack` is not async."""

    def __init__(
        self, inbox: RemoteInbox, flusher: AckFlusher, on_error: Callable[[Exception], None]
    ) -> None:
        """Create the committer.

        If a commit fails, `on_error` is called with the error, and the acks stay in `flusher`.
        """
        self.inbox = inbox
        self._flusher = flusher
        self._on_error = on_error
        self._stores: list[tuple[list[Sighting], Callable[[], None]]] = []
        self._task: asyncio.Task[Exception | None] | None = None

    def start(self) -> None:
        """Begin to commit the acks, and send each to the broker once it is committed."""
        idle = self._task is None or self._task.done()
        if idle and (self._stores or self._flusher.uncommitted()):
            self._task = asyncio.get_running_loop().create_task(self._run(), name="ciphermq inbox")

    def store(self, sightings: list[Sighting], then: Callable[[], None]) -> None:
        """Store these sequence numbers in the Inbox, and then call `then`, even if that fails."""
        self._stores.append((sightings, then))
        self.start()

    async def wait(self) -> None:
        """Commit all acks so far. Raises `InboxError`."""
        self.start()
        if self._task is None or self._task.done():
            return
        if (error := await shield(self._task)) is not None:
            raise error

    async def _run(self) -> Exception | None:
        while (done := self._flusher.uncommitted()) or self._stores:
            stores = self._stores.copy()
            try:
                await self.inbox.finish_async(done, [each for some, _ in stores for each in some])
            except Exception as error:  # noqa: BLE001 - whatever it is, the receiver must get it
                self._on_error(error)
                stores = self._stores.copy()
                return error
            finally:
                del self._stores[: len(stores)]
                for _, then in stores:
                    then()
            for settling, bits in done:
                settling.committed |= bits
            self._flusher.flush_committed()
        return None
