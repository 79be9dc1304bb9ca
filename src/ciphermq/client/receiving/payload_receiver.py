"""Fetches large payloads before the application sees their messages.

Opened batches pass through `ArrivalQueue` in order. A message that contains its own payload passes
at once. A large payload is stored in chunks, and its message is only a *manifest* that describes
them. Those chunks are read from the broker, several at a time. Each chunk is verified like any
batch, and must have the message's sender, the payload's id and the next number.

When the connection ends, the message is redelivered, and fetching resumes where it stopped. If a
payload doesn't match its manifest, the message becomes a dead letter.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from ciphermq._common import limits
from ciphermq._common.process.threads import in_background, in_thread
from ciphermq._common.telemetry import get_logger
from ciphermq.client.payloads import assembly
from ciphermq.client.payloads.assembly import Assembly, FileAssembly, MemoryAssembly
from ciphermq.client.payloads.fetched import FetchedPayload
from ciphermq.client.payloads.headers import (
    CHUNK_HEADER,
    PAYLOAD_HEADER,
    PayloadManifest,
    chunk_mark,
    manifest_in,
)
from ciphermq.client.receiving.acks import DeliveryHolder
from ciphermq.client.receiving.consuming.deliveries import BrokerDelivery
from ciphermq.client.receiving.opening.unseal import Unsealer
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.client.receiving.subscription import Subscription
from ciphermq.errors import (
    AccessRefused,
    BatchError,
    ConnectionLost,
    NotFound,
    PayloadIncomplete,
    PreconditionFailed,
    TokenAway,
    Unavailable,
    WaitTimeout,
)
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.protocol.retry_policy import WaitsFor

_CHUNKS_AT_ONCE: Final = 8
"""How many chunks of a large payload are requested at a time. Their 8 MB keep both the broker and
the receiver busy.
"""
_PAUSE: Final = 0.5
"""Seconds until fetching resumes after the broker could not read a chunk."""

_log = get_logger("client")


class ArrivalQueue:
    """Holds one receiver's opened batches in order, while large payloads are fetched."""

    def __init__(
        self,
        unsealer: Unsealer,
        source: Subscription | None,
        *,
        max_payload: int,
        directory: Path,
    ) -> None:
        """Create the queue. Payloads larger than `max_payload` go to files in `directory`.

        `source` is the subscription that the batches come from, or None if they come from a single
        `fetch` request.
        """
        self._unsealer = unsealer
        self._source = source
        self._max_payload = max_payload
        self._directory = directory
        self._arrived: deque[UnsealedBatch] = deque()
        self._fetched: UnsealedBatch | None = None
        """The first batch of `_arrived` with its payload, once that has been fetched."""
        self._kept: tuple[tuple[str | None, PayloadManifest], Assembly] | None = None
        """The partly fetched payload, kept in case its message is redelivered on another
        connection.
        """
        self.fetching = False
        """Whether a payload is being fetched."""
        assembly.prune_in_time(directory)

    def add(self, arrivals: Sequence[UnsealedBatch]) -> None:
        """Add opened batches."""
        assembly.prune_in_time(self._directory)
        self._arrived += arrivals

    @property
    def waiting(self) -> bool:
        """Whether batches are queued here.

        If this is true after `ready`, the first batch has a large payload that `fetch` must get.
        """
        return bool(self._arrived)

    def queued(self) -> list[UnsealedBatch]:
        """Return the batches that are queued here."""
        return list(self._arrived)

    def ready(self, knows: Callable[[UnsealedBatch], bool]) -> list[UnsealedBatch]:
        """Remove and return the first batches that can be delivered now.

        `knows` returns whether the Inbox knows a message as done, so that its payload isn't needed.
        """
        found = []
        while self._arrived:
            arrival = self._arrived[0]
            if arrival.delivery.lost:
                self._arrived.popleft()
                self._fetched = None
                continue
            if is_chunked(arrival):
                if self._fetched is not None:
                    arrival, self._fetched = self._fetched, None
                elif knows(arrival):
                    self._forget(arrival)
                else:
                    break
            self._arrived.popleft()
            found.append(arrival)
        return found

    def _forget(self, arrival: UnsealedBatch) -> None:
        """Delete a done message's payload file, which a killed receiver may have left behind."""
        sender = arrival.origin.sender
        with suppress(BatchError):
            manifest = manifest_in(arrival.messages.properties(0))
            if manifest is not None and sender is not None:
                in_background(assembly.forget, self._directory, sender, manifest.id)

    async def fetch(self) -> None:
        """Fetch the large payload of the first queued batch.

        After a cancellation, the next call resumes the fetch. Returns early when the receiver is
        stopped.
        """
        arrival = self._arrived[0]
        delivery = arrival.delivery
        if self._fetched is not None or not isinstance(delivery, BrokerDelivery):
            return
        self.fetching = True
        try:
            self._fetched = await self._fetch(arrival, delivery)
        except ConnectionLost as error:
            # The broker will redeliver the message on the next connection.
            _log.info(
                "fetching a large payload was interrupted, and will resume", reason=str(error)
            )
            self._arrived.popleft()
        except (AccessRefused, PreconditionFailed) as error:
            # The broker refuses us the chunks, because it has taken the message back. It may have
            # redelivered the message here already. So requeue the message, to make sure that it
            # arrives once more, and fetch the payload then.
            _log.info(
                "fetching a large payload was interrupted, and will resume", reason=str(error)
            )
            self._arrived.popleft()
            delivery.requeue_later(delivery.live, delay=None, tried=False)
        except Unavailable as error:
            # The broker is stopping, or short of resources.
            _log.info(
                "fetching a large payload was interrupted, and will resume", reason=str(error)
            )
            self._arrived.popleft()
            delivery.requeue_later(delivery.live, delay=_PAUSE, tried=False)
        except (BatchError, NotFound) as error:
            self._arrived.popleft()
            self._refuse(arrival, error)
        finally:
            self.fetching = False

    def _refuse(self, arrival: UnsealedBatch, error: BatchError | NotFound) -> None:
        # Delete the partly downloaded file. Otherwise a sender could fill the disk by sending
        # faulty payloads, whose files no application would ever remove.
        if self._kept is not None and isinstance(parts := self._kept[1], FileAssembly):
            in_background(parts.remove)
            self._kept = None
        self.drop()
        code = error.code if isinstance(error, BatchError) else PayloadIncomplete.code
        _log.warning(
            "a message with a faulty payload becomes a dead letter",
            queue=arrival.origin.queue,
            code=code,
            reason=str(error),
        )
        # The error's text quotes sealed headers, so the broker gets only its code.
        arrival.delivery.nack(arrival.live, requeue=False, reason=code, detail="")

    def requeue(self, keeps: Callable[[UnsealedBatch], bool]) -> None:
        """Requeue the batches for which `keeps` is false, without counting a delivery attempt.
        Don't call this while `fetch` is running.
        """
        if self._fetched is not None:
            self._arrived[0] = self._fetched
        kept = []
        for arrival in self._arrived:
            if keeps(arrival):
                kept.append(arrival)
            else:
                arrival.delivery.requeue_later(arrival.live, delay=None, tried=False)
        self.close()
        self._arrived += kept

    def close(self) -> None:
        """Discard the undelivered batches when the receiver stops. They return to the broker's
        queue.
        """
        self.drop()
        self._arrived.clear()
        self._fetched = None

    def drop(self) -> None:
        """Stop fetching the current payload. Its file is kept, so that a later fetch can resume."""
        if self._kept is not None:
            self._kept[1].close()
            self._kept = None

    def _renew(self) -> None:
        """Restart the ack timeout of the batches that wait behind this payload."""
        if self._source is not None:
            self._source.renew_in_time()

    # --- one payload --------------------------------------------------------------------------

    async def _fetch(
        self, arrival: UnsealedBatch, delivery: BrokerDelivery
    ) -> UnsealedBatch | None:
        properties = arrival.messages.properties(0)
        if CHUNK_HEADER in properties.headers:
            raise PayloadIncomplete("the broker delivered a chunk of a payload as a message")
        manifest = manifest_in(properties)
        sender = arrival.origin.sender
        if manifest is None or sender is None:
            raise PayloadIncomplete("the message has no manifest")
        parts = await self._assembly(sender, manifest)
        while True:
            await self._read_chunks(delivery, arrival.origin.queue, sender, manifest, parts)
            if parts.chunks < manifest.chunks:
                return None
            content = parts.finish() if parts.quick else await in_thread(parts.finish)
            if content is not None:
                break
            if not parts.resumed:
                raise PayloadIncomplete(
                    f"the payload of {manifest.size} bytes does not match its sender's hash"
                )
            # The hash is wrong, but this fetch has resumed a file that an earlier process wrote.
            # That file may have been damaged, so fetch the payload again from the start.
            await in_thread(parts.restart)
        self._kept = None
        messages = FetchedPayload(arrival.messages, manifest.size, content)
        if isinstance(parts, FileAssembly):
            return arrival._replace(messages=messages, delivery=FileDelivery(delivery, parts))
        return arrival._replace(messages=messages)

    async def _assembly(self, sender: str, manifest: PayloadManifest) -> Assembly:
        if self._kept is not None and self._kept[0] == (sender, manifest):
            return self._kept[1]
        self.drop()
        parts: Assembly
        if manifest.size <= self._max_payload:
            parts = MemoryAssembly(manifest)
        else:
            parts = await in_thread(FileAssembly, self._directory, sender, manifest)
        self._kept = (sender, manifest), parts
        return parts

    async def _read_chunks(
        self,
        delivery: BrokerDelivery,
        queue: str,
        sender: str,
        manifest: PayloadManifest,
        parts: Assembly,
    ) -> None:
        reading: deque[asyncio.Task[bytes]] = deque()
        loop = asyncio.get_running_loop()
        most, following = _CHUNKS_AT_ONCE, parts.chunks + 1
        writing: asyncio.Task[None] | None = None
        try:
            while parts.chunks < manifest.chunks:
                while len(reading) < most and following <= manifest.chunks:
                    reading.append(loop.create_task(delivery.read_chunk(following)))
                    following += 1
                number = following - len(reading)
                if not reading or (self._source is not None and self._source.stopping):
                    break
                self._renew()
                try:
                    sealed = await reading[0]
                except WaitTimeout:
                    # On a slow network the parallel reads delay each other, so we ask for fewer at
                    # a time.
                    most = max(1, most // 2)
                    following = number
                    await _cancel(reading)
                    continue
                reading.popleft()
                chunk = await self._open(delivery, queue, sealed, sender, manifest, number)
                if parts.quick:
                    parts.add(chunk)
                    continue
                if writing is not None:
                    await writing
                writing = loop.create_task(in_thread(parts.add, chunk))
                if number == manifest.chunks:
                    await writing
        finally:
            await _cancel(reading)
            if writing is not None:
                await asyncio.wait([writing])
        if writing is not None:
            writing.result()

    async def _open(
        self,
        delivery: BrokerDelivery,
        queue: str,
        sealed: bytes,
        sender: str,
        manifest: PayloadManifest,
        number: int,
    ) -> bytes:
        while True:
            try:
                opened = await self._unsealer.open_chunk(delivery, sealed, queue)
                break
            except TokenAway:
                self._renew()
                await asyncio.sleep(limits.TOKEN_POLL)
        last = (manifest.chunks, manifest.sha256) if number == manifest.chunks else (0, "")
        mark = opened.messages.properties(0).headers.get(CHUNK_HEADER)
        chunk = opened.messages.payload(0)
        end = min(number * manifest.chunk_size, manifest.size)
        if (
            opened.signer.client_id != sender
            or mark != chunk_mark(manifest.id, number, *last)
            or len(chunk) != end - (number - 1) * manifest.chunk_size
        ):
            raise PayloadIncomplete(
                f"chunk {number} of {manifest.chunks} does not match its manifest: it is "
                f"from {opened.signer.client_id!r}, has {len(chunk)} bytes and the mark {mark!r}"
            )
        return chunk


class FileDelivery:
    """Settles a message whose payload is in a file, and deletes that file on an ack or reject."""

    __slots__ = ("_assembly", "_delivery")

    def __init__(self, delivery: DeliveryHolder, parts: FileAssembly) -> None:
        self._delivery = delivery
        self._assembly = parts

    @property
    def lost(self) -> bool:
        """See `acks.DeliveryHolder`."""
        return self._delivery.lost

    def ack(self, bits: Bitmap) -> None:
        """Ack the message, and delete the file unless the message will be redelivered."""
        lost = self._delivery.lost
        self._delivery.ack(bits)
        if lost:
            self._assembly.close()
        else:
            in_background(self._assembly.remove)

    def nack(self, bits: Bitmap, *, requeue: bool, reason: str, detail: str) -> None:
        """Nack the message, and delete the file unless the message is requeued."""
        self._delivery.nack(bits, requeue=requeue, reason=reason, detail=detail)
        if requeue:
            self._assembly.close()
        else:
            in_background(self._assembly.remove)

    def requeue_later(self, bits: Bitmap, *, delay: float | None, tried: bool) -> None:
        """Requeue the message, and keep the file for its redelivery."""
        self._delivery.requeue_later(bits, delay=delay, tried=tried)
        self._assembly.close()

    def note_waiting(self, bits: Bitmap, waits_for: WaitsFor) -> None:
        """See `acks.DeliveryHolder`."""
        self._delivery.note_waiting(bits, waits_for)

    def release(self, bits: Bitmap) -> None:
        """Release the message, and keep the file for the next receiver on this machine."""
        self._delivery.release(bits)
        self._assembly.close()


def is_chunked(arrival: UnsealedBatch) -> bool:
    """Return whether the batch belongs to a large payload, as its manifest or as a chunk."""
    messages = arrival.messages
    if len(messages) != 1 or arrival.origin.sender is None:
        return False
    headers = messages.properties(0).headers
    return PAYLOAD_HEADER in headers or CHUNK_HEADER in headers


async def _cancel(tasks: deque[asyncio.Task[bytes]]) -> None:
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.gather(*tasks, return_exceptions=True)
    tasks.clear()
