"""A journal's directory, through to a running engine.

The first part is a byte of flags. Each other part is a tag and its content: a record, a page, a
checkpoint, the bounds, or damage to a file. The target writes them with valid checksums. An engine
that starts must deliver what it has, stop, and start again from what it wrote. After a refusal the
journal is repaired, and started once more. A checkpoint from the input is only loaded: the broker
checks its pages by their checksums, and doesn't read them to compare them with it.

With the flag `_LOSSES` the input only chooses a real history and the records that a repair has lost
of it. That journal must start.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from zlib import crc32

import msgspec
from msgspec.structs import replace

from ciphermq.errors import JournalDamaged, NotFound, Unavailable
from ciphermq.protocol import payload
from ciphermq.protocol.topology import (
    Binding,
    DeadInfo,
    DeadPart,
    ExchangeSpec,
    ExchangeType,
    QueueSpec,
)
from ciphermq.server.broker import records
from ciphermq.server.broker.checkpoint import SavedState
from ciphermq.server.broker.page_format import PageRef
from ciphermq.server.broker.pages import PagingOptions
from ciphermq.server.broker.records import RecordKind as Kind
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions, StoreOptions
from ciphermq.server.engine.embedded.checkpoints import Checkpoint
from ciphermq.server.journal import bounds, tools
from ciphermq.server.journal.format import JournalEntry, SegmentHeader, encode_group
from ciphermq.server.journal.marks import WrittenGroup, make_mark
from ciphermq.server.journal.repair import repair
from ciphermq.server.journal.segments import segment_path
from fuzz import inputs
from fuzz.outcome import no_refusal
from support.queues.engine_kit import batch
from support.queues.journal_faults import SimDisk
from support.waiting import TIMEOUT

COVERS = (
    "ciphermq.server.journal.format",
    "ciphermq.server.journal.scan",
    "ciphermq.server.journal.recovery",
    "ciphermq.server.journal.bounds",
    "ciphermq.server.journal.marks",
    "ciphermq.server.journal.repair",
    "ciphermq.server.broker.recovery",
    "ciphermq.server.broker.checkpoint",
    "ciphermq.server.broker.page_format",
    "ciphermq.server.broker.pages",
    "ciphermq.server.engine.embedded.checkpoints",
    "ciphermq.server.engine.embedded.journal_store",
)
MAX_LENGTH = 6000
MAX_MEMORY = 256 << 20  # the stacks of the engine's threads count
MUTATIONS = 60

_EMPTY = os.open(os.devnull, os.O_RDONLY)
_NOW = 1_700_000_000_000
_DIRECTORY = Path("/journal")
_CHECKPOINT = _DIRECTORY / "index" / "checkpoint"
_PAGES = _DIRECTORY / "index" / "pages-000000000001"
_SEALED = batch(batch_id=payload.batch_id(1 << 60, 0, _NOW)).sealed

_DELIVER, _AGAIN, _LOSSES = 1, 2, 4
"""Flags of the first part."""
_SEGMENT, _PAGE, _STATE, _WHOLE_CHECKPOINT, _BOUNDS, _OVERWRITE, _CUT = range(25, 32)
"""Tags. Lower ones are kinds of records, and 0 is a lost record."""
_NO_PAYLOAD, _SAME_GROUP = 0x20, 0x40
"""Flags in the tag of a record."""


class _Directory:
    """Makes the files that an input describes."""

    def __init__(self, parts: list[bytes]) -> None:
        self._files: dict[Path, bytes] = {}
        self._damage: list[bytes] = []
        self._group: list[JournalEntry] = []
        self._last = WrittenGroup(0, 0, 0, 0)
        self._lsn = 0
        self._header = SegmentHeader(1, 1, bytes(range(1, 17)))
        self._refs: list[PageRef] = []
        self._state: tuple[bytes, WrittenGroup] | None = None
        for part in filter(None, parts):
            self._add(part[0], part[1:])
        self._write_group()

    def _add(self, tag: int, content: bytes) -> None:
        kind, files = tag & 0x1F, self._files
        if kind >= _SEGMENT or not tag & _SAME_GROUP:
            self._write_group()
        if kind == _SEGMENT:
            old = self._header
            self._header = SegmentHeader(old.segment + 1, self._last.sequence + 1, old.secret)
        elif kind == _PAGE:
            self._refs.append((1, len(files.get(_PAGES, b"")), len(content), crc32(content)))
            files[_PAGES] = files.get(_PAGES, b"") + content
        elif kind == _STATE:
            self._state = content, self._last
        elif kind == _WHOLE_CHECKPOINT:
            files[_CHECKPOINT] = _checkpoint(content)
        elif kind == _BOUNDS:
            slot = b"CMQBNDS1" + content[:57]
            files[_DIRECTORY / "bounds"] = slot + crc32(slot).to_bytes(4)
        elif kind in (_OVERWRITE, _CUT):
            self._damage.append(bytes([kind]) + content.ljust(3, b"\0"))
        elif not kind:
            self._lsn += 1
        else:
            self._lsn += 1
            sealed = (
                _SEALED if (kind in (Kind.BATCH, Kind.COPY)) != bool(tag & _NO_PAYLOAD) else None
            )
            entry = JournalEntry(self._lsn, kind, content, sealed, crc32(sealed or b""), False)
            self._group.append(entry)

    def _write_group(self) -> None:
        if self._group:
            header, sequence = self._header, self._last.sequence + 1
            path = segment_path(_DIRECTORY, header.segment)
            before = self._files.get(path) or header.encode()
            buffers, _ = encode_group(header, len(before), sequence, self._group)
            self._files[path] = b"".join((before, *buffers))
            self._last = WrittenGroup(header.segment, len(before), sequence, self._lsn)
            self._group = []

    def disk(self) -> SimDisk:
        files = self._files
        if self._state is not None and self._state[1].lsn:
            files[_CHECKPOINT] = _checkpoint(self._fitted(*self._state))
        for each in self._damage if files else ():
            path = sorted(files)[each[1] % len(files)]
            old, new = files[path], each[4:]
            at = max(0, len(old) - int.from_bytes(each[2:4]))
            files[path] = old[:at] + new + (old[at + len(new) :] if each[0] == _OVERWRITE else b"")
        return _disk_with(files)

    def _fitted(self, content: bytes, last: WrittenGroup) -> bytes:
        """A checkpoint with this state, whose mark fits the log and whose pages are the input's."""
        mark = make_mark(_disk_with(self._files), _DIRECTORY, last.lsn, 1, last, [])
        try:
            state = msgspec.msgpack.decode(content, type=SavedState)
        except ValueError, RecursionError:
            return msgspec.msgpack.encode([mark, msgspec.Raw(content)])
        refs = iter(self._refs)
        pages = [
            (queue, [each._replace(ref=next(refs, each.ref)) for each in summaries])
            for queue, summaries in state.pages
        ]
        seen = [replace(each, ref=next(refs, each.ref)) for each in state.seen]
        return msgspec.msgpack.encode(Checkpoint(mark, replace(state, pages=pages, seen=seen)))


def _checkpoint(body: bytes) -> bytes:
    return b"CMQCHKP1" + crc32(body).to_bytes(4) + body


class _Disk(SimDisk):
    def pread(self, fd: int, length: int, offset: int) -> bytes:
        os.pread(_EMPTY, length, offset)  # allocates and refuses as a real read does
        return super().pread(fd, length, offset)


def _disk_with(files: dict[Path, bytes]) -> SimDisk:
    disk = _Disk()
    for path, content in files.items():
        disk.make_directory(path.parent)
        fd = disk.open(path, create=True)
        disk.pwritev(fd, [content], 0)
        disk.close(fd)
    return disk


def run(data: bytes) -> None:
    head, *parts = inputs.split(data)
    flags, choice, *_ = head.ljust(2, b"\0")
    if flags & _LOSSES:
        log, lost = _HISTORIES[choice % len(_HISTORIES)], int.from_bytes(head[2:], "little")
        kept = [b"\0" if lost >> at & 1 and len(each) > 1 else each for at, each in enumerate(log)]
        with no_refusal():
            asyncio.run(_use(_Directory(kept).disk(), flags))
        return
    disk = _Directory(parts).disk()
    if _CHECKPOINT in disk.contents():
        engine = _engine(disk)
        engine._store.recover(engine._broker, engine._options.paging)
        return
    try:
        asyncio.run(_use(disk, flags))
    except JournalDamaged:
        tools.verify(_DIRECTORY, files=disk)
        repair(_DIRECTORY, files=disk)
        if tools.has_log(disk, _DIRECTORY):  # a repair may find nothing to keep
            with no_refusal():
                assert not tools.verify(_DIRECTORY, files=disk).problems
        asyncio.run(_use(disk, _DELIVER))


def _engine(disk: SimDisk) -> EmbeddedEngine:
    options = EmbeddedOptions(
        store=StoreOptions(reserve=0, files=disk),
        paging=PagingOptions(resident=4, page=4),
        checkpoint=8,
    )
    return EmbeddedEngine(_DIRECTORY, options=options, clock=lambda: _NOW)


async def _use(disk: SimDisk, flags: int) -> None:
    unhandled: list[BaseException] = []
    asyncio.get_running_loop().set_exception_handler(
        lambda _, context: unhandled.append(context.get("exception") or AssertionError(context))
    )
    engine = _engine(disk)
    async with asyncio.timeout(TIMEOUT):
        try:
            await engine.start()
            _check(engine)
            if flags & _DELIVER:
                await _deliver(engine)
        finally:
            await engine.stop()
            if unhandled:
                raise unhandled[0]
        if flags & _AGAIN:
            again = _engine(disk)
            with no_refusal():
                await again.start()
            await again.stop()


def _check(engine: EmbeddedEngine) -> None:
    state = engine._broker.state
    assert set(state.queues.values()) == set(state.queues_by_id.values())
    assert state.bindings == len(engine.bindings())
    assert all(binding.queue in state.queues for binding in engine.bindings())


async def _deliver(engine: EmbeddedEngine) -> None:
    owner = object()
    for name in engine.queue_names():
        with suppress(NotFound, Unavailable):  # a payload's queue goes with its manifest
            await engine.peek(name, batches=2)
            deliveries = await engine.fetch(name, client="r", owner=owner, messages=100)
            await asyncio.gather(
                *(
                    engine.ack(owner, each.tag, None)
                    if number
                    else engine.nack(owner, each.tag, None, requeue=False)
                    for number, each in enumerate(deliveries)
                )
            )


def _record(kind: int, body: object, flags: int = 0) -> bytes:
    return bytes([kind | flags]) + records.encode(body)


def _batch(number: int, *queues: int, due_ms: int = 0, payload_id: int = 1 << 60) -> bytes:
    batch_id = payload.batch_id(payload_id, number, _NOW)
    record = records.DelayedBatchRecord(
        "alice", batch_id, bytes(16), _NOW - 5, _NOW * (number % 2) * 2, 3, "key", [*queues], due_ms
    )
    return _record(Kind.BATCH, record, _SAME_GROUP * (number % 2))


def _snapshot(*queues: tuple[int, QueueSpec]) -> bytes:
    exchanges, bindings = [ExchangeSpec("e", ExchangeType.TOPIC)], [Binding("e", "a", "x.#")]
    record = records.TopologyRecord(
        bytes(32), [*queues], exchanges, bindings, consumed=[queues[0][0]], switches=[3]
    )
    return _record(Kind.SNAPSHOT, record)


def _histories() -> Iterator[list[bytes]]:
    """Logs as a broker writes them. A record's lsn is its position, from 1."""
    a, b = QueueSpec("a", ttl_ms=60_000), QueueSpec("b", dead_letter_exchange="e")
    start = [
        _record(Kind.SNAPSHOT, records.TopologyRecord(bytes(32), [], [], [])),
        _record(Kind.DECLARE_QUEUE, a),
        _record(Kind.DECLARE_QUEUE, b),
    ]
    death = DeadInfo("a", "rejected", "why", _NOW, (DeadPart((1,), "tries", "", _NOW),))
    yield [
        *start,
        _record(Kind.DECLARE_EXCHANGE, ExchangeSpec("e", ExchangeType.TOPIC)),
        _record(Kind.BIND, Binding("e", "a", "x.#")),
        _record(Kind.UNBIND, Binding("e", "a", "x.#")),
        _record(Kind.DELETE_EXCHANGE, "e"),
        _record(Kind.DECLARE_EXCHANGE, ExchangeSpec("e", ExchangeType.TOPIC)),
        _record(Kind.BIND, Binding("e", "a", "x.#")),
        _record(Kind.UPDATE_QUEUE, records.UpdateRecord(2, replace(a, ttl_ms=1, declared=a))),
        _batch(1, 2, 3),
        _record(Kind.DELETE_QUEUE, 3),
        _record(Kind.DECLARE_QUEUE, b),
        _batch(2, 13),
        bytes([_SEGMENT]),
        _snapshot((2, a), (13, b)),
    ]
    yield [
        *start,
        _record(Kind.DECLARE_QUEUE, QueueSpec("dead.a")),
        _batch(1, 2, 3),
        _record(Kind.ATTEMPT, records.AttemptRecord(2, 5, b"\1")),
        _record(Kind.ATTEMPT, records.CrashRecord(2, 5, b"\2", 1)),
        _record(Kind.DEAD, records.DeadRecord(2, 5, b"\1", [4], replace(death, parts=()))),
        _record(
            Kind.DEAD, records.CountedDeadRecord(2, 5, b"\2", [4], replace(death, parts=()), 2)
        ),
        _record(Kind.MERGE, records.MergeRecord(4, 8, [9], death)),
        _record(Kind.REDRIVE, records.RedriveRecord(4, 8, b"\1", 2, _NOW)),
        _record(Kind.ACK, records.CountedAckRecord(3, 5, b"\4", 1)),
        _batch(2, 3, due_ms=_NOW + 5000),
        _record(Kind.PURGE, records.PurgeRecord(3, [(5, b"\1")])),
    ]
    entries = [
        records.CopiedEntry(2, 5, b"\3", _NOW, {1: b"\1"}, death),
        records.DelayedEntry(3, 5, b"", _NOW, None, None, _NOW + 5000),
    ]
    copy = records.CopyRecord(
        5, "alice", payload.batch_id(1 << 60, 1, _NOW), _NOW, 0, 3, "k", entries
    )
    yield [
        *start,
        _record(Kind.DEDUP, records.DedupRecord(_NOW, {"alice": bytes(range(64))})),
        _batch(1, 2, 3),
        _record(Kind.COPY, copy),
        _record(Kind.COPY, copy, _NO_PAYLOAD),
    ]
    yield [
        *start,
        *(_batch(number, 2) for number in range(1, 23)),
        _record(Kind.ACK, records.AckRecord(2, 12, b"")),
    ]
    large = 1 << 52 | 1
    yield [
        *start,
        _record(Kind.DECLARE_QUEUE, QueueSpec(payload.queue_of("alice", large), owner="alice")),
        *(_batch(number, 4 if number else 2, payload_id=large) for number in (1, 2, 0)),
    ]


_HISTORIES = list(_histories())


async def _saved(log: list[bytes]) -> tuple[Checkpoint, list[bytes]]:
    """The checkpoint that an engine writes for this log, and its pages."""
    disk = _Directory(log).disk()
    engine = _engine(disk)
    await engine.start()
    await engine.stop()
    saved = msgspec.msgpack.decode(disk.content(_CHECKPOINT)[12:], type=Checkpoint)
    pages = [disk.content(_PAGES)[at : at + size] for _, at, size, _ in saved.refs()]
    return saved, [bytes([_PAGE]) + each for each in pages]


def seeds() -> Iterator[bytes]:
    for number, log in enumerate(_HISTORIES):
        yield bytes([_LOSSES | _DELIVER | _AGAIN, number, 0, 0, 0])
        yield inputs.join(bytes([_DELIVER | _AGAIN]), *log)
        if number in (1, 3, 4):
            saved, pages = asyncio.run(_saved(log))
            later = _record(Kind.ACK, records.AckRecord(2, 13, b"\1"))
            yield inputs.join(b"\1", *log, *pages, _record(_STATE, saved.state), later)
            if number == 4:
                yield inputs.join(b"\0", *log, *pages, _record(_WHOLE_CHECKPOINT, saved))
    log = _HISTORIES[0]
    reach = bounds._SLOT.pack(b"", 1, bytes(16), 1, 2, bytes(range(1, 9)), 3, False)[8:]
    yield inputs.join(b"\0", *log, bytes([_BOUNDS]) + reach)
    yield inputs.join(b"\0", *log, bytes([_OVERWRITE, 0, 1, 200]) + b"x")
    yield inputs.join(b"\0", *log[:-2], bytes([_CUT, 0, 0, 5]))
