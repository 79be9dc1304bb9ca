"""Large payloads: their chunks and their manifests.

The chunks of a payload are batches in a queue of their own, which nobody consumes. When all of them
are stored, the sender publishes a *manifest*, a small message that stands for the payload. The
broker treats the manifest like any other message. A consumer that has the manifest unacked may read
the chunks by number, which doesn't remove them.

The batch ids show which chunks and manifest belong together, see `ciphermq.protocol.payload`. So
the journal needs no record of that relation, and a replay derives it again.

A payload's queue is deleted in two cases: no queue holds the manifest any more, or the sender has
sent neither a chunk nor the manifest for a long time. Both happen in `sweep`. A queue may have a
million chunks, so its chunks are removed in small steps after the queue is deleted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice, takewhile
from typing import NamedTuple

from ciphermq.errors import BadRequest, NotFound, ResourceLimit
from ciphermq.protocol import payload as naming
from ciphermq.server.broker.queues import Queue, StoredBatch
from ciphermq.server.broker.times import Times

_OVERHEAD_FRACTION: int = 16
"""Sealing makes a large payload bigger, because each chunk carries a key for each receiver. So the
sealed chunks may exceed the limit on a payload's size by this fraction (a sixteenth).
"""


def most_sealed(most_bytes: int) -> int:
    """Return the largest size that a payload of `most_bytes` may have once it is sealed."""
    return most_bytes + most_bytes // _OVERHEAD_FRACTION


def not_the_next(queue: str, have: int, *, complete: bool) -> BadRequest:
    """Return the error for a large payload's chunk that arrives out of order."""
    return BadRequest(
        f"queue {queue!r} has {have} chunks of a payload"
        + (", which is complete" if complete else "")
        + ", and this batch is not the next one"
    )


def too_large(most_bytes: int) -> ResourceLimit:
    """Return the error for a chunk that makes a payload too large."""
    return ResourceLimit(
        f"the payload is larger than {most_bytes} bytes, the most that this broker takes "
        "(limits.max_payload_mb)"
    )


def no_payload() -> NotFound:
    """Return the error for a consumer that asks for a large payload which the broker lacks."""
    return NotFound("the broker has no payload for this message: it was deleted, or never sent")


def no_such_chunk(have: int, number: int) -> NotFound:
    """Return the error for a reader that asks for a chunk beyond the last."""
    return NotFound(f"the payload has {have} chunks here, and none of number {number}")


class UnfinishedPayload(NamedTuple):
    """A payload that was deleted because its sender did not finish it."""

    client: str
    queue: str
    chunks: int
    size: int
    """The sealed bytes that were stored."""


class _Payload:
    """A large payload: the queue of its chunks, and its manifests (messages that stand for it)."""

    __slots__ = (
        "chunks",
        "client",
        "id",
        "manifest_seq",
        "messages",
        "queue",
        "size",
        "touched_ms",
    )

    def __init__(self, client: str, payload_id: int, queue: Queue) -> None:
        self.client = client
        self.id = payload_id
        self.queue = queue
        self.chunks: list[StoredBatch] = []
        """The chunks in order, beginning with chunk 1."""
        self.size = 0
        self.manifest_seq = 0
        """The sequence number of the message that stands for the payload (its manifest), or 0 if
        the sender has not published that message yet.
        """
        self.messages: set[int] = set()
        """The sequence numbers of the messages that stand for the payload (its manifests) and are
        still in a queue. There can be several, because a move from another engine stores a separate
        manifest for each queue.
        """
        self.touched_ms = 0
        """When the last chunk or manifest arrived, or 0 if the idle timeout has not started."""

    @property
    def name(self) -> tuple[str, int]:
        return self.client, self.id


class Payloads:
    """All large payloads of which the broker has chunks.

    A payload's *manifest* is the small message that its sender publishes after the last chunk.
    """

    def __init__(self, most_bytes: int, idle_ms: int) -> None:
        """Create the table for payloads of up to `most_bytes`.

        A payload that its sender has not finished is deleted after `idle_ms` without another chunk.
        """
        self._most_bytes = most_bytes
        self._idle_ms = idle_ms
        self._found: dict[tuple[str, int], _Payload] = {}
        self.found: Mapping[tuple[str, int], object] = self._found
        """A read-only view of all payloads. If it is empty, callers can skip checking whether a
        batch belongs to a large payload.
        """
        self._new: list[_Payload] = []
        """Payloads whose queues were just declared. Their idle timeout starts at the next call of
        `due`.
        """
        self._open: dict[tuple[str, int], _Payload] = {}
        """Payloads that are still being uploaded. The one that has been idle longest comes first.
        """
        self._ended: dict[tuple[str, int], _Payload] = {}
        """Payloads that can be deleted, because no queue holds their manifest any more. A manifest
        is the small message that consumers receive in place of a large payload.
        """
        self._held: Counter[tuple[str, int]] = Counter()
        """How often `hold` was called for each payload. Such a payload is kept even if no queue
        here has a message that stands for it.
        """
        self._leaving: list[list[StoredBatch]] = []
        """Chunks of large payloads that still have to be removed, with one list for each payload.

        Each payload stores its chunks in a queue of its own. After that queue is deleted, the
        chunks are removed a few at a time.
        """
        self.left: Sequence[object] = self._leaving
        """A read-only view of `_leaving`. It is empty unless a deleted payload still has chunks."""
        self.abandoned = 0
        """How many payloads were deleted since the broker's start because their senders didn't
        finish them.
        """

    def __len__(self) -> int:
        return len(self._found)

    def unfinished(self) -> list[str]:
        """Return the chunk queues of the payloads that their senders have not finished."""
        return [
            payload.queue.spec.name
            for payload in self._found.values()
            if not payload.manifest_seq and payload.name not in self._ended
        ]

    def has_manifest(self, queue: str) -> bool:
        """Whether the manifest of the payload whose chunks are in `queue` is still in any queue.

        A manifest is the small message that consumers receive in place of a large payload.
        """
        name = naming.parse_queue(queue)
        payload = None if name is None else self._found.get(name)
        return payload is not None and bool(payload.messages)

    def chunks(self, queue: str) -> list[StoredBatch]:
        """Return the chunks in a queue, in order."""
        name = naming.parse_queue(queue)
        payload = None if name is None else self._found.get(name)
        return [] if payload is None else payload.chunks

    # --- queues -------------------------------------------------------------------------------

    def add_queue(self, queue: Queue) -> None:
        """Start to track a new queue if its name shows that it is for a payload's chunks."""
        if (name := naming.parse_queue(queue.spec.name)) is not None:
            self._found[name] = payload = _Payload(*name, queue)
            self._new.append(payload)

    def remove_queue(self, queue: Queue) -> bool:
        """Note that a queue is deleted; return whether it has chunks that must still be removed.

        `leaving` returns those chunks later, a few at a time.
        """
        name = naming.parse_queue(queue.spec.name)
        payload = None if name is None else self._found.pop(name, None)
        if payload is None:
            return False
        self._open.pop(payload.name, None)
        self._ended.pop(payload.name, None)
        # Schedule the payload's chunks for removal. While the journal is being replayed, there are
        # none to schedule, because `recovered` fills `payload.chunks` only after the replay.
        if payload.chunks:
            self._leaving.append(payload.chunks)
        return bool(payload.chunks)

    def leaving(self, most: int) -> list[StoredBatch]:
        """Return up to `most` chunks of deleted large payloads, for the caller to remove now."""
        if not self._leaving:
            return []
        chunks = self._leaving[-1]
        some = chunks[-most:]
        del chunks[-most:]
        if not chunks:
            self._leaving.pop()
        return some

    # --- publishing ---------------------------------------------------------------------------

    def stored_before(
        self, client: str, batch_id: int, routing_key: str, size: int
    ) -> StoredBatch | int | None:
        """Check whether this batch is a chunk or manifest that the broker already has.

        Returns the stored chunk, or the sequence number of the stored manifest. Returns None if the
        batch is new, or is not part of a payload.

        Duplicates occur when a sender is killed, and afterwards seals and sends a chunk again that
        had already arrived. Raises `BadRequest` for a chunk that is out of order, and
        `ResourceLimit` when the payload becomes too large.
        """
        name = naming.parse_queue(routing_key)
        if name is None:
            found = self._found.get((client, naming.payload_of_manifest(batch_id)))
            return found.manifest_seq or None if found is not None else None
        payload = self._found.get(name)
        if payload is None:
            return None
        number, have = naming.number_of(payload.id, batch_id), len(payload.chunks)
        if 0 < number <= have:
            return payload.chunks[number - 1]
        if payload.manifest_seq or number != have + 1:
            raise not_the_next(routing_key, have, complete=bool(payload.manifest_seq))
        if payload.size + size > most_sealed(self._most_bytes):
            raise too_large(self._most_bytes)
        return None

    def stored(self, batch: StoredBatch, queues: Sequence[Queue], now: int) -> None:
        """Note a new batch, if it is a large payload's chunk or the message that stands for it."""
        payload = self._found.get((batch.sender, naming.payload_of_manifest(batch.id)))
        if payload is not None:
            payload.manifest_seq = batch.seq
            payload.messages.add(batch.seq)
            payload.touched_ms = now  # a full disk may refuse the manifest for a long time
            self._open.pop(payload.name, None)
            self._ended.pop(payload.name, None)
            return
        name = naming.parse_queue(queues[0].spec.name)
        payload = self._found.get(name) if name is not None else None
        if payload is not None:
            payload.chunks.append(batch)
            payload.size += batch.size
            payload.touched_ms = now
            self._open.pop(payload.name, None)
            self._open[payload.name] = payload

    def undone(self, batch: StoredBatch) -> None:
        """Note that a batch's publish was undone because the disk was full."""
        payload = self._found.get((batch.sender, naming.payload_of_manifest(batch.id)))
        if payload is not None:
            payload.manifest_seq = 0
            payload.messages.discard(batch.seq)
            self._ended.pop(payload.name, None)
            self._open[payload.name] = payload
            return
        name = naming.parse_queue(batch.routing_key)
        payload = self._found.get(name) if name is not None else None
        if payload is None:
            return
        at = naming.number_of(payload.id, batch.id) - 1
        # The chunks after this one are undone too.
        payload.size -= sum(each.size for each in payload.chunks[at:])
        del payload.chunks[at:]

    def finished(self, batch: StoredBatch) -> None:
        """Note that no queue holds the batch any more."""
        payload = self._found.get((batch.sender, naming.payload_of_manifest(batch.id)))
        if payload is None:
            return
        payload.messages.discard(batch.seq)
        if not payload.messages:
            self._ended[payload.name] = payload

    def hold(self, queue: str) -> None:
        """Keep the large payload whose chunks are in `queue`, during a move between engines.

        The payload's manifest (the small message that represents it) is still in the other engine.
        Without this call, the payload could be deleted because no queue here has its manifest.
        """
        if (name := naming.parse_queue(queue)) is not None:
            self._held[name] += 1

    def release(self, queue: str) -> None:
        """Undo one `hold`."""
        if (name := naming.parse_queue(queue)) is not None:
            self._held[name] -= 1
            self._held += Counter()  # adding an empty Counter removes the zero counts

    def payload_size(self, client: str, batch_id: int) -> int:
        """Return the sealed size of the large payload that this batch stands for, or 0."""
        payload = self._found.get((client, naming.payload_of_manifest(batch_id)))
        return 0 if payload is None else payload.size

    def is_manifest(self, client: str, batch_id: int) -> bool:
        """Whether the batch with this id is a manifest, the message that stands for a payload."""
        return (client, naming.payload_of_manifest(batch_id)) in self._found

    def totals(self) -> tuple[int, int]:
        """Return how many chunks are stored, and their sealed bytes."""
        found = self._found.values()
        return sum(len(each.chunks) for each in found), sum(each.size for each in found)

    # --- reading ------------------------------------------------------------------------------

    def chunk(self, manifest: StoredBatch, number: int) -> StoredBatch:
        """Return a chunk of the large payload that `manifest` stands for, or raise `NotFound`."""
        payload = self._found.get((manifest.sender, naming.payload_of_manifest(manifest.id)))
        if payload is None or manifest.seq not in payload.messages:
            raise no_payload()
        if not 0 < number <= len(payload.chunks):
            raise no_such_chunk(len(payload.chunks), number)
        return payload.chunks[number - 1]

    # --- the end ------------------------------------------------------------------------------

    def ended(self, durable: int) -> Iterator[tuple[str, int]]:
        """Yield the large payloads that can be deleted, because no queue holds their manifest.

        A manifest is the small message that consumers receive in place of the payload. `durable` is
        the number of the last journal record on the disk. A purge can remove a manifest with a
        later record, and such a payload is left out: a full disk may still refuse the manifest, and
        the sender then resends only the manifest.
        """
        return (name for name, each in self._ended.items() if each.manifest_seq <= durable)

    def _deletable(self, durable: int) -> Iterator[Queue]:
        """Yield the chunk queues of the ended payloads that no `hold` keeps."""
        return (self._ended[name].queue for name in self.ended(durable) if name not in self._held)

    def end(self, names: Iterable[tuple[str, int]]) -> None:
        """Mark these large payloads as deletable again, when a checkpoint is restored.

        `names` are those that `ended` yielded when the checkpoint was made.
        """
        self._ended.update((name, self._found[name]) for name in names if name in self._found)

    def recovered(self, batches: Iterable[StoredBatch]) -> None:
        """After a replay of the journal, find the chunks and manifests of each large payload."""
        if not self._found:
            return
        for payload in self._found.values():
            entries = sorted(payload.queue.entries(), key=lambda entry: entry.pos)
            payload.chunks = [entry.batch for entry in entries]
            payload.size = sum(batch.size for batch in payload.chunks)
            payload.touched_ms = max((each.published_ms for each in payload.chunks), default=0)
        for batch in batches:
            found = self._found.get((batch.sender, naming.payload_of_manifest(batch.id)))
            if found is not None:
                found.manifest_seq = batch.seq
                found.messages.add(batch.seq)
                self._ended.pop(found.name, None)
                for entry in batch.all_entries():
                    entry.queue.count_payload(entry, found.size)
        left = [
            each
            for each in self._found.values()
            if not each.manifest_seq and each.name not in self._ended
        ]
        left.sort(key=lambda payload: payload.touched_ms)
        self._new = [payload for payload in left if not payload.touched_ms]
        self._open = {payload.name: payload for payload in left if payload.touched_ms}

    def next_deadline(self, times: Times, durable: int) -> int | None:
        """Return when `due` or `leaving` next has work, or None if nothing is scheduled."""
        if self._new or self._leaving or next(self._deletable(durable), None) is not None:
            return 0
        oldest = next(iter(self._open.values()), None)
        if oldest is None or times.expiry_paused:
            return None
        return oldest.touched_ms + self._idle_ms - times.of_retention(0)

    def due(
        self, now: int, most: int, times: Times, durable: int
    ) -> tuple[list[Queue], list[UnfinishedPayload]]:
        """Return the chunk queues of the large payloads to delete now, and the unfinished payloads.

        A payload is deleted when no queue holds its manifest (the message that represents it) any
        more, or when its upload has been idle for too long. The result has up to `most` payloads of
        each kind. The second list describes the payloads of the second kind.
        """
        now = times.of_retention(now)
        for payload in self._new:
            if not payload.touched_ms and self._found.get(payload.name) is payload:
                payload.touched_ms = now
                self._open[payload.name] = payload
        self._new.clear()
        queues = list(islice(self._deletable(durable), most))
        late = takewhile(
            lambda payload: payload.touched_ms + self._idle_ms <= now, self._open.values()
        )
        unfinished: list[UnfinishedPayload] = []
        for payload in islice(late, 0 if times.expiry_paused else most):
            name, chunks = payload.queue.spec.name, len(payload.chunks)
            queues.append(payload.queue)
            unfinished.append(UnfinishedPayload(payload.client, name, chunks, payload.size))
        self.abandoned += len(unfinished)
        return queues, unfinished
