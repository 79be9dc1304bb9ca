"""The broker's journal records: what each kind means and how it is laid out.

Every record is a msgpack array. A queue's id is the lsn (log sequence number) of the record that
declared it, a batch's *seq* is the lsn of the record that published it, and an entry's *pos* is the
lsn of the record that placed it in its queue. So ids need no counter and are never used twice.
``(queue, pos)`` identifies an entry. Bitmaps are as in `ciphermq.protocol.bitmap`, relative to the
batch's number of messages.

A record that names a queue or an entry which no longer exists is ignored. So records of deleted
queues, and those that refer to dropped segments, do no harm.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated, Final

import msgspec

from ciphermq._common import limits
from ciphermq.protocol.topology import Binding, DeadInfo, ExchangeSpec, QueueSpec
from ciphermq.server.broker.packing import TIME

# The broker packs numbers of the following types into fields of limited size, in memory and on
# disk. So decoding a record checks that each number is within its field's range.
_Natural = Annotated[int, msgspec.Meta(ge=0)]
_Count = Annotated[int, msgspec.Meta(ge=1, le=limits.MAX_BATCH_MESSAGES)]
_PublishedMs = Annotated[int, msgspec.Meta(ge=0, le=TIME)]
_Switches = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
_Bytes16 = Annotated[bytes, msgspec.Meta(max_length=16)]


class RecordKind(IntEnum):
    """The kinds of records. The numbers are on disk, so they are never reused."""

    SNAPSHOT = 1
    DECLARE_QUEUE = 2
    """Body: `QueueSpec`. The record's number becomes the queue's id."""
    DECLARE_EXCHANGE = 3
    """Body: `ExchangeSpec`."""
    DELETE_QUEUE = 4
    """Body: the queue's id."""
    DELETE_EXCHANGE = 5
    """Body: the exchange's name."""
    BIND = 6
    """Body: `Binding`."""
    UNBIND = 7
    """Body: `Binding`."""
    BATCH = 8
    COPY = 9
    ACK = 10
    ATTEMPT = 11
    DEAD = 12
    REDRIVE = 13
    PURGE = 14
    DEDUP = 15
    UPDATE_QUEUE = 16
    MERGE = 17


class TopologyRecord(msgspec.Struct, frozen=True, array_like=True):
    """All queues, exchanges and bindings.

    Each journal segment begins with this record, because earlier segments may be deleted.
    """

    fingerprint_key: bytes
    """The secret key with which the engine computes a fingerprint of each batch's bytes.
    Deduplication compares these fingerprints.
    """
    queues: list[tuple[int, QueueSpec]]
    exchanges: list[ExchangeSpec]
    bindings: list[Binding]
    consumed: list[int] = []
    """The ids of the queues that have been consumed from. Versions up to 2.0.0b3 ignore this
    field.
    """
    switches: list[_Switches] = []
    """`Queue.all_switches` for each queue in `consumed`. Versions up to 2.0.0b6 ignore this field.
    """


class UpdateRecord(msgspec.Struct, frozen=True, array_like=True):
    """A record that replaces a queue's settings."""

    queue: int
    spec: QueueSpec


class BatchRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record of a published batch, which names all of the batch's queues.

    The record's payload is the sealed batch.
    """

    sender: str
    batch_id: _Bytes16
    fingerprint: _Bytes16
    published_ms: _PublishedMs
    expires_ms: _Natural
    count: _Count
    routing_key: str
    queues: list[int]


class DelayedBatchRecord(BatchRecord, frozen=True, array_like=True, gc=False):
    """A batch that is not delivered before a certain time.

    This record has the same kind (BATCH) as a `BatchRecord`.
    """

    due_ms: int = 0
    """When the batch may first be delivered. A stored `BatchRecord`, which lacks this field, is
    decoded with this class too, and then the value is 0.
    """


class AckRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record that messages of an entry were acknowledged."""

    queue: int
    pos: int
    bits: bytes


class CountedAckRecord(AckRecord, frozen=True, array_like=True, gc=False):
    """An `AckRecord` with a count of changes of consumer, which versions up to 2.0.0b6 ignore."""

    switches: _Switches = 0
    """The queue's `Queue.all_switches`, or 0 for a stored `AckRecord`. The count is in the record
    that removes the messages, so that a crash can't keep the removal and lose the count.
    """


class AttemptRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record that a delivery attempt failed for messages of an entry."""

    queue: int
    pos: int
    bits: bytes


class CrashRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How often consumers crashed while they had these messages unacked.

    This record has the same kind (ATTEMPT) as an `AttemptRecord`. So an older version that doesn't
    know the field `crashes`, such as 2.0.0a1, reads it as a failed attempt.
    """

    queue: int
    pos: int
    bits: bytes
    crashes: int | None = None
    """The number of crashes. A stored `AttemptRecord`, which lacks this field, is decoded with this
    class too, and then the value is None.
    """


class DeadRecord(msgspec.Struct, frozen=True, array_like=True):
    """A record that moves messages from an entry to the dead-letter `targets`, in one step."""

    queue: int
    pos: int
    bits: bytes
    targets: list[int]
    info: DeadInfo


class CountedDeadRecord(DeadRecord, frozen=True, array_like=True):
    """A `DeadRecord` with the count of `CountedAckRecord`, which versions up to 2.0.0b6 ignore."""

    switches: _Switches = 0


class RedriveRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record that moves dead letters to the end of `target`, and resets their attempts."""

    queue: int
    pos: int
    bits: bytes
    target: int
    at_ms: int


class MergeRecord(msgspec.Struct, frozen=True, array_like=True):
    """A record that several entries of one batch in a queue were merged into the one at `pos`."""

    queue: int
    pos: int
    others: list[int]
    """The queue positions of the entries that were merged into the entry at `pos`."""
    dead: DeadInfo | None
    """Why the merged entry's messages are dead letters, or None if they aren't."""


class PurgeRecord(msgspec.Struct, frozen=True, array_like=True):
    """A record that a queue was purged. Only the unacked messages, listed in `kept`, remain."""

    queue: int
    kept: list[tuple[int, bytes]]
    """The ``(pos, bits)`` of each entry that has unacked messages."""


class CopiedEntry(msgspec.Struct, frozen=True, array_like=True):
    """An entry's whole state, as part of a `CopyRecord`."""

    queue: int
    pos: int
    live: bytes
    placed_ms: int = 0
    attempts: dict[int, bytes] | None = None
    dead: DeadInfo | None = None


class DelayedEntry(CopiedEntry, frozen=True, array_like=True):
    """An entry's state in a `CopyRecord`, if the entry's messages may not be delivered yet."""

    due_ms: int = 0
    """When the entry's messages may first be delivered. A stored `CopiedEntry`, which lacks this
    field, is decoded with this class too, and then the value is 0.
    """


class CopyRecord(msgspec.Struct, frozen=True, array_like=True):
    """The present state of a batch; it replaces all earlier records of the batch.

    The record's payload is another copy of the sealed batch. A record without a payload means that
    the batch's bytes are lost.
    """

    seq: _Natural
    sender: str
    batch_id: _Bytes16
    published_ms: _PublishedMs
    expires_ms: _Natural
    count: _Count
    routing_key: str
    entries: Sequence[CopiedEntry]


class StoredCopy(CopyRecord, frozen=True, array_like=True):
    """The class with which a stored `CopyRecord` is decoded, so that delayed entries keep their
    `due_ms`.
    """

    entries: Sequence[DelayedEntry]


class DedupRecord(msgspec.Struct, frozen=True, array_like=True):
    """Batches remembered for deduplication, all published at `newest_ms` or shortly before."""

    newest_ms: int
    seen: dict[str, bytes]
    """Maps a client to its batches. Each batch takes 32 bytes: its id and its fingerprint."""


encode: Final = msgspec.msgpack.Encoder().encode
"""Encodes the body of any record."""

decode_snapshot: Final = msgspec.msgpack.Decoder(TopologyRecord).decode
decode_queue: Final = msgspec.msgpack.Decoder(QueueSpec).decode
decode_update: Final = msgspec.msgpack.Decoder(UpdateRecord).decode
decode_exchange: Final = msgspec.msgpack.Decoder(ExchangeSpec).decode
decode_binding: Final = msgspec.msgpack.Decoder(Binding).decode
decode_int: Final = msgspec.msgpack.Decoder(int).decode
decode_str: Final = msgspec.msgpack.Decoder(str).decode
decode_batch: Final = msgspec.msgpack.Decoder(DelayedBatchRecord).decode
"""Decodes both `BatchRecord` and `DelayedBatchRecord`."""
decode_copy: Final = msgspec.msgpack.Decoder(StoredCopy).decode
decode_ack: Final = msgspec.msgpack.Decoder(CountedAckRecord).decode
decode_attempt: Final = msgspec.msgpack.Decoder(CrashRecord).decode
"""Decodes both `AttemptRecord` and `CrashRecord`."""
decode_dead: Final = msgspec.msgpack.Decoder(CountedDeadRecord).decode
decode_redrive: Final = msgspec.msgpack.Decoder(RedriveRecord).decode
decode_merge: Final = msgspec.msgpack.Decoder(MergeRecord).decode
decode_purge: Final = msgspec.msgpack.Decoder(PurgeRecord).decode
decode_dedup: Final = msgspec.msgpack.Decoder(DedupRecord).decode
