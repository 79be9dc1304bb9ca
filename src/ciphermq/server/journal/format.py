"""The format of segment files: grammar, encoding, decoding. There is no I/O here.

Big-endian, without padding::

    segment  = header block | group*
    block    = 4096 bytes: header at 0, the same again at 2048, zeros elsewhere
    header   = 8s "CMQJRNL2" | u32 version = 1 | u64 segment | u64 first sequence | 16s secret
               | u32 crc of all before
    group    = 8s marker | u32 crc | u64 segment | u64 sequence | u32 records | u32 index length
               | u32 payloads length | index | payloads
    index    = record*
    record   = u32 crc | u8 kind (1-255) | u8 flags (1: has a payload) | u32 meta length
               | u32 payload length | u32 payload crc | u64 lsn | meta
    payloads = the records' payloads, in the same order

The index comes before the payloads, so that recovery can read all records of a group at once
without the payloads. CRCs are CRC-32 (zlib's). The CRC of a group's header covers the bytes from
after the CRC up to the index; that of a record covers the bytes from after the CRC to the end of
its meta. Both start from ``seed ^ offset of the group or record in the file`` instead of from zero.

Payloads come from untrusted clients, who might send bytes that look like a group. So each segment
has a random *secret*: its first half is the *marker* that begins each of its groups; its second
half and the segment's number make the *seed*. A client that can't read the disk can't guess the
marker (2**-64). Bytes from another segment, or from another place in the same one, fail the CRC:
for the same bytes, different start values always give different CRCs, so a record moved to another
offset never matches.

Zeros are never valid as a header (because of its magic), a group (no marker is zero) or a record
(no kind is 0).
"""

from __future__ import annotations

import os
import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from ciphermq.server.journal.checksum import crc32
from ciphermq.server.journal.disk import Buffer

MAGIC: Final = b"CMQJRNL2"
VERSION: Final = 1
BLOCK_SIZE: Final = 4096
"""The size of the block that holds a segment's header. The block fills a whole memory page, so
writing the first records never rewrites the header's page.
"""
SPARE_AT: Final = BLOCK_SIZE // 2
"""The offset of the second copy of a segment's header. The header is stored twice, because the
segment's checksums depend on a secret in it. Without the header, the whole segment would be
unreadable.
"""

_HEADER: Final = struct.Struct(">8sIQQ16s")
_GROUP: Final = struct.Struct(">8sIQQIII")
_GROUP_BODY: Final = struct.Struct(">QQIII")
_RECORD: Final = struct.Struct(">IBBIIIQ")
_RECORD_BODY: Final = struct.Struct(">BBIIIQ")
_CRC: Final = struct.Struct(">I")
GROUP_SIZE: Final = _GROUP.size
RECORD_SIZE: Final = _RECORD.size
HAS_PAYLOAD: Final = 1
_U32: Final = 0xFFFFFFFF


class BadBytes(Exception):
    """Raised for bytes that don't match the format of a segment file.

    `reason` is worded so that it can follow "at offset N: " in an error message.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class Location(NamedTuple):
    """The location of a payload, with the checksum to verify it."""

    segment: int
    offset: int
    """The offset of the payload's first byte in the segment's file."""
    length: int
    crc: int


class JournalEntry(NamedTuple):
    """A record waiting to be written."""

    lsn: int
    kind: int
    meta: bytes
    payload: Buffer | None
    crc: int
    """The CRC of the payload; 0 without one."""
    essential: bool
    """Whether the record's payload may use the reserved disk space when the disk is full."""


Record = tuple[int, int, bytes, Location | None]
"""A record as it is replayed: its number (lsn), kind, metadata and payload location."""


class SegmentHeader:
    """The header of a segment."""

    __slots__ = ("first_sequence", "marker", "secret", "seed", "segment")

    def __init__(self, segment: int, first_sequence: int, secret: bytes) -> None:
        self.segment = segment
        self.first_sequence = first_sequence
        """The sequence number of the segment's first group of records (records that were written
        together). Groups are numbered consecutively across segments.
        """
        self.secret = secret
        self.marker = secret[:8]
        """The random bytes that begin each group of records in this segment. A scan uses them to
        find the next group after damage.
        """
        self.seed = crc32(segment.to_bytes(8, "big"), crc32(secret[8:]))
        """The seed of the segment's CRCs. Each CRC starts from this seed, XORed with the file
        offset of the bytes that it checks.
        """

    def encode(self) -> bytes:
        """Return the header block."""
        header = _HEADER.pack(MAGIC, VERSION, self.segment, self.first_sequence, self.secret)
        header += _CRC.pack(crc32(header))
        half = header.ljust(SPARE_AT, b"\0")
        return half + half


def new_header(segment: int, first_sequence: int) -> SegmentHeader:
    """Return the header for a new segment, with a new random secret for its checksums."""
    secret = os.urandom(16)
    while not any(secret[:8]):  # the first 8 bytes begin each group, and must not be all zeros
        secret = os.urandom(16)
    return SegmentHeader(segment, first_sequence, secret)


def decode_header(block: bytes, segment: int, *, at: int = 0) -> SegmentHeader:
    """Decode the header in `block` of the file named for `segment`, or raise `BadBytes`."""
    end = at + _HEADER.size
    if len(block) < end + _CRC.size:
        raise BadBytes(f"the segment's header has {len(block)} of its {BLOCK_SIZE} bytes")
    magic, version, number, first_sequence, secret = _HEADER.unpack_from(block, at)
    if _CRC.unpack_from(block, end)[0] != crc32(block[at:end]):
        raise BadBytes("the segment's header fails its checksum")
    if magic != MAGIC:
        raise BadBytes("the file is not a journal segment")
    if version != VERSION:
        raise BadBytes(f"the segment has format version {version}; this program knows {VERSION}")
    if number != segment:
        raise BadBytes(
            f"the segment says that it is number {number}: the file was renamed or copied"
        )
    return SegmentHeader(number, first_sequence, secret)


class GroupHeader(NamedTuple):
    """The sequence number and lengths of a group: records that are written and synced together."""

    sequence: int
    records: int
    index_length: int
    payloads_length: int

    @property
    def size(self) -> int:
        """The size in bytes of the whole group of records."""
        return GROUP_SIZE + self.index_length + self.payloads_length


def encode_group(
    header: SegmentHeader, offset: int, sequence: int, entries: Sequence[JournalEntry]
) -> tuple[list[Buffer], list[tuple[int, Location | None]]]:
    """Encode records as one group, which will be written at `offset` of the segment's file.

    Returns the buffers to write, and each record's number with its payload's location. The payloads
    are among the buffers, and are not copied.
    """
    segment, seed = header.segment, header.seed
    pack, pack_crc = _RECORD_BODY.pack, _CRC.pack
    index: list[bytes] = []
    at = offset + GROUP_SIZE
    for lsn, kind, meta, payload, crc, _ in entries:
        if payload is None:
            body = pack(kind, 0, len(meta), 0, 0, lsn) + meta
        else:
            body = pack(kind, HAS_PAYLOAD, len(meta), len(payload), crc, lsn) + meta
        index.append(pack_crc(crc32(body, (seed ^ at) & _U32)))
        index.append(body)
        at += 4 + len(body)
    first_payload = at
    buffers: list[Buffer] = [b""]
    placed: list[tuple[int, Location | None]] = []
    for lsn, _, _, payload, crc, _ in entries:
        if payload is None:
            placed.append((lsn, None))
        else:
            placed.append((lsn, Location(segment, at, len(payload), crc)))
            buffers.append(payload)
            at += len(payload)
    body = _GROUP_BODY.pack(
        segment, sequence, len(entries), first_payload - offset - GROUP_SIZE, at - first_payload
    )
    group_crc = pack_crc(crc32(body, (seed ^ offset) & _U32))
    buffers[0] = b"".join((header.marker, group_crc, body, *index))
    return buffers, placed


def decode_group_header(data: bytes, header: SegmentHeader, offset: int) -> GroupHeader:
    """Decode the group header at `offset` of the segment's file, or raise `BadBytes`."""
    if len(data) < GROUP_SIZE:
        raise BadBytes("a group's header is cut off")
    marker, crc, _, sequence, records, index_length, payloads_length = _GROUP.unpack_from(data)
    if marker != header.marker:
        raise BadBytes("no group begins here")
    if crc32(data[12:GROUP_SIZE], (header.seed ^ offset) & _U32) != crc:
        raise BadBytes("a group's header fails its checksum")
    if not records:
        raise BadBytes("a group has no records")
    return GroupHeader(sequence, records, index_length, payloads_length)


def first_lsn(data: bytes, header: SegmentHeader, offset: int) -> int:
    """Return the number of a group's first record, or raise `BadBytes`.

    `data` is the beginning of the group of records. The record's own checksum is not checked.
    """
    decode_group_header(data, header, offset)
    if len(data) < GROUP_SIZE + RECORD_SIZE:
        raise BadBytes("a group is cut off in its first record")
    lsn: int = _RECORD.unpack_from(data, GROUP_SIZE)[-1]
    return lsn


def decode_index(
    index: bytes, group: GroupHeader, header: SegmentHeader, offset: int
) -> list[Record]:
    """Decode the records of a group from its index: their headers and metadata, without payloads.

    `offset` is the index's position in the file. Raises `BadBytes`. This is the innermost loop of
    recovery, and takes about a microsecond for each record.
    """
    segment, seed, unpack = header.segment, header.seed, _RECORD.unpack_from
    new = tuple.__new__  # builds a Location in a third of the time of Location(...)
    limit = len(index)
    payload_at = first_payload = offset + limit
    records: list[Record] = []
    at = 0
    try:
        for _ in range(group.records):
            crc, kind, flags, meta_length, length, payload_crc, lsn = unpack(index, at)
            end = at + RECORD_SIZE + meta_length
            body = index[at + 4 : end]
            if crc32(body, (seed ^ (offset + at)) & _U32) != crc:
                raise BadBytes(f"record {len(records) + 1} of a group fails its checksum")
            if not kind or end > limit:
                raise BadBytes(f"record {len(records) + 1} of a group is malformed")
            at = end
            if flags:
                location = new(Location, (segment, payload_at, length, payload_crc))
                records.append((lsn, kind, body[RECORD_SIZE - 4 :], location))
                payload_at += length
            else:
                records.append((lsn, kind, body[RECORD_SIZE - 4 :], None))
    except struct.error:
        raise BadBytes("a group has fewer records than it says") from None
    if at != limit or payload_at - first_payload != group.payloads_length:
        raise BadBytes("a group's lengths do not add up")
    return records
