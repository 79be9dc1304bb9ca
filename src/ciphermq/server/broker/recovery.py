"""Rebuilds the broker's state from journal records, and builds compaction's COPY records.

A replay goes through the records in the order of the log, and repeats the step that the broker took
when it wrote each one. A record may refer to something that is gone: a queue that was deleted
later, or a batch whose own record was in a dropped segment. Such a record has no effect. If the
batch is still in a queue, a later COPY record holds its whole state, and replaces everything that
the replay knows of the batch.

COPY records are what allows compaction to delete the oldest segment. That segment's batches and
deduplication entries are copied first, by `copy_of` and `Dedup.record`. Its queues, exchanges and
bindings are in the snapshot that begins the next segment.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Callable, Iterable
from itertools import zip_longest
from typing import Final

from ciphermq._common.decoding import UNDECODABLE
from ciphermq.errors import JournalDamaged
from ciphermq.protocol import bitmap
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.protocol.topology import Binding, ExchangeSpec, QueueSpec
from ciphermq.server.broker import records
from ciphermq.server.broker.dead_letters import DAMAGED
from ciphermq.server.broker.history import DeliveryHistory
from ciphermq.server.broker.packing import pack
from ciphermq.server.broker.pages import Pager
from ciphermq.server.broker.queues import FULL, Queue, QueueEntry, StoredBatch
from ciphermq.server.broker.records import (
    CopiedEntry,
    CopyRecord,
    CrashRecord,
    DelayedBatchRecord,
    DelayedEntry,
    RecordKind,
)
from ciphermq.server.broker.state import BrokerState
from ciphermq.server.broker.topology import Topology

CONTRADICTIONS: Final = (*UNDECODABLE, LookupError, ArithmeticError, struct.error)
"""The exceptions that a replay raises if stored data has a correct checksum, but contains something
that no broker would write.
"""

Step = Callable[[int, bytes, int, int], None]
"""A function that replays one record. It takes the record's number, its metadata, and its payload's
size and location.
"""


class Recovery:
    """Replays records into an empty state."""

    def __init__(
        self,
        state: BrokerState,
        topology: Topology,
    ) -> None:
        self._state = state
        self._topology = topology
        self._entries: dict[int, dict[int, QueueEntry]] = {}
        """The entries in memory, by queue id and `pos`. Used only during a replay."""
        self._crowded: list[Queue] = []
        """Queues with entries that should move to pages on disk after the current record."""
        self._default_entry_limit = sys.maxsize
        self._entry_limits: dict[int, int] = {}
        """For each queue id, how many entries the queue may have in memory before the replay next
        moves some to the disk. Queues that are not listed use `_default_entry_limit`.
        """
        self._switches_of_consumed: dict[int, int] = {}
        """The ids of the queues that the journal shows to have had consumers, each with the highest
        `Queue.all_switches` that a record reports for the queue.
        """
        self._last_lsn = 0
        self._dedup_start_ms = 0
        """When the deduplication window begins."""
        self._steps: Final[dict[int, Step]] = {
            RecordKind.SNAPSHOT: self._snapshot,
            RecordKind.DECLARE_QUEUE: self._declare_queue,
            RecordKind.DECLARE_EXCHANGE: self._declare_exchange,
            RecordKind.DELETE_QUEUE: self._delete_queue,
            RecordKind.DELETE_EXCHANGE: self._delete_exchange,
            RecordKind.BIND: self._bind,
            RecordKind.UNBIND: self._unbind,
            RecordKind.BATCH: self._batch,
            RecordKind.COPY: self._copy,
            RecordKind.ACK: self._ack,
            RecordKind.ATTEMPT: self._attempt,
            RecordKind.DEAD: self._dead,
            RecordKind.REDRIVE: self._redrive,
            RecordKind.PURGE: self._purge,
            RecordKind.DEDUP: self._dedup,
            RecordKind.UPDATE_QUEUE: self._update_queue,
            RecordKind.MERGE: self._merge,
        }

    def begin(self, now: int) -> None:
        """Start a replay.

        Batches that were published before the deduplication window are not added to the
        deduplication table.
        """
        self._dedup_start_ms = now - self._state.bounds.dedup_window_ms
        if self._state.pager is not None:
            self._default_entry_limit = self._state.pager.most_replayed

    def replay(self, lsn: int, kind: int, meta: bytes, size: int, place: int) -> None:
        """Apply a record. `size` and `place` describe its payload, and are 0 if it has none."""
        self._last_lsn = lsn
        step = self._steps.get(kind)
        if step is None:
            raise JournalDamaged(
                f"the journal's record {lsn} is of kind {kind}, which this program does not know: "
                "a newer version wrote it; start that one"
            )
        try:
            step(lsn, meta, size, place)
            while self._crowded:
                self._page_out(self._crowded.pop())
        except CONTRADICTIONS as error:
            raise JournalDamaged(
                f"the journal's record {lsn}, of kind {kind}, is not what it should be ({error}): "
                "another version wrote it; start that one"
            ) from error

    def _page_out(self, queue: Queue) -> None:
        """Move some of a queue's entries to the disk, so that a replay needs little memory."""
        entries, pager = self._entries.get(queue.id, {}), self._state.pager
        if pager is not None:
            pager.file(queue, entries)
            # Set the number of entries at which this method is next called for the queue. Each call
            # scans all entries that are still in memory, including those that can never move to the
            # disk. So the more entries remain, the longer we wait before the next call.
            more = max(pager.least_filed, len(entries) // 4)
            self._entry_limits[queue.id] = max(len(entries) + more, pager.most_replayed)

    def done(self, now: int) -> None:
        """Finish the replay: make all messages ready."""
        state = self._state
        for queue in state.queues.values():
            queue.restore(self._due(self._entries.get(queue.id, {}).values(), now))
            if queue.id in self._switches_of_consumed:
                queue.consumed_ms = state.times.of_day(now)
                queue.earlier_switches = self._switches_of_consumed[queue.id]
        self._switches_of_consumed.clear()
        self._entries.clear()
        self._entry_limits.clear()
        state.not_durable.clear()
        state.durable = state.recovered = self._last_lsn
        state.deliveries.begin(now)
        state.dedup.recovered(now)
        state.payloads.recovered(state.batches.values())
        state.dedup.overflow = 0

    def _due(self, entries: Iterable[QueueEntry], now: int) -> list[QueueEntry]:
        """Hold back the entries that are not due yet; return the others."""
        due = []
        for entry in entries:
            if entry.history is not None and entry.history.due_ms > now:
                self._state.delay(entry)
            else:
                due.append(entry)
        return due

    # --- topology -----------------------------------------------------------------------------

    def _snapshot(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        """Replace all queues, exchanges and bindings by those in a SNAPSHOT record.

        Normally the earlier records have already produced the same state. The snapshot makes a
        difference only if the replay began with it, or has skipped damaged parts of the log.
        """
        snapshot = records.decode_snapshot(meta)
        state, topology = self._state, self._topology
        if len(snapshot.fingerprint_key) not in (0, 16, 24, 32):
            raise ValueError("its key for fingerprints is no AES key")
        state.fingerprint_key = snapshot.fingerprint_key
        wanted = dict(snapshot.queues)
        for queue_id, queue in list(state.queues_by_id.items()):
            spec = wanted.get(queue_id)
            if spec is None or spec.name != queue.spec.name:
                self._forget_queue(queue)
            elif spec != queue.spec:
                topology.change_queue(queue, spec, self._entries.get(queue_id, {}).values())
        for queue_id, spec in wanted.items():
            if queue_id not in state.queues_by_id:
                self._add_queue(queue_id, spec)
        exchanges = [exchange.spec for exchange in state.exchanges.values()]
        if (exchanges, topology.bindings()) != (snapshot.exchanges, snapshot.bindings):
            for exchange in list(state.exchanges.values()):
                topology.remove_exchange(exchange)
            for each in snapshot.exchanges:
                self._add_exchange(each)
            for binding in snapshot.bindings:
                self._add_binding(binding)
        for queue_id, switches in zip_longest(snapshot.consumed, snapshot.switches, fillvalue=0):
            self._note_consumed(queue_id, switches)

    def _note_consumed(self, queue_id: int, switches: int) -> None:
        # A record of an older version has no count, and must not erase an earlier record's count.
        self._switches_of_consumed[queue_id] = max(
            switches, self._switches_of_consumed.get(queue_id, 0)
        )

    def _add_queue(self, queue_id: int, spec: QueueSpec) -> None:
        """Add a queue, replacing any earlier queue of the same name.

        An earlier queue can still exist if a journal repair has lost the record of its deletion.
        """
        former = self._state.queues.get(spec.name)
        if former is not self._state.queues_by_id.get(queue_id, former):
            raise ValueError("two queues have one id")
        if former is not None and former.id == queue_id:
            # The queue exists already. This happens when a journal repair has replaced the snapshot
            # at the journal's start with a later snapshot, which already lists the queue.
            self._topology.change_queue(former, spec, self._entries.get(queue_id, {}).values())
            return
        if former is not None:
            self._forget_queue(former)
        self._topology.add_queue(queue_id, spec)

    def _add_exchange(self, spec: ExchangeSpec) -> None:
        """Add an exchange, replacing any earlier exchange of the same name.

        An earlier exchange can still exist if a journal repair has lost the record of its deletion.
        """
        if (former := self._state.exchanges.get(spec.name)) is not None:
            self._topology.remove_exchange(former)
        self._topology.add_exchange(spec)

    def _add_binding(self, binding: Binding) -> None:
        exchange = self._state.exchanges.get(binding.exchange)
        # Drop a binding whose queue is missing. Otherwise the next client to declare a queue of
        # that name would get the exchange's messages.
        exists = binding.queue in self._state.queues
        if exists and exchange is not None and binding not in exchange.bindings:
            self._topology.add_binding(exchange, binding)

    def _declare_queue(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        self._add_queue(lsn, records.decode_queue(meta))

    def _update_queue(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        record = records.decode_update(meta)
        queue = self._state.queues_by_id.get(record.queue)
        if queue is not None:
            if record.spec.name != queue.spec.name:
                raise ValueError("it renames a queue")
            entries = self._entries.get(queue.id, {}).values()
            self._topology.change_queue(queue, record.spec, entries)

    def _declare_exchange(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        self._add_exchange(records.decode_exchange(meta))

    def _delete_queue(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        queue = self._state.queues_by_id.get(records.decode_int(meta))
        if queue is not None:
            self._forget_queue(queue)

    def _forget_queue(self, queue: Queue) -> None:
        queue.restore(list(self._entries.pop(queue.id, {}).values()))
        self._topology.remove_queue(queue)

    def _delete_exchange(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        exchange = self._state.exchanges.get(records.decode_str(meta))
        if exchange is not None:
            self._topology.remove_exchange(exchange)

    def _bind(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        self._add_binding(records.decode_binding(meta))

    def _unbind(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        binding = records.decode_binding(meta)
        exchange = self._state.exchanges.get(binding.exchange)
        if exchange is not None and binding in exchange.bindings:
            self._topology.remove_binding(exchange, binding)

    # --- batches ------------------------------------------------------------------------------

    def _place(
        self,
        batch: StoredBatch,
        queue_id: int,
        pos: int,
        live: int,
        history: DeliveryHistory | None,
    ) -> None:
        """Add an entry to a queue during a replay, without making it ready.

        Unlike `BrokerState.place`, this bypasses the ready queue. Otherwise the entries of messages
        that later records acknowledge would accumulate there.
        """
        queue = self._state.queues_by_id.get(queue_id)
        if queue is None:
            return
        entry = QueueEntry(batch, queue, pos, live, 0, history)
        batch.add_entry(entry)
        queue.count_in(entry)
        entries = self._entries.setdefault(queue_id, {})
        entries[pos] = entry
        expires_ms = entry.expires_ms
        if expires_ms:
            self._state.expiries.add(expires_ms, entry)
        if len(entries) >= self._entry_limits.get(queue_id, self._default_entry_limit):
            self._crowded.append(queue)

    def _remove(self, entry: QueueEntry, bits: int) -> None:
        if self._state.remove(entry, entry.live & bits):
            del self._entries[entry.queue.id][entry.pos]

    def _find(self, queue_id: int, pos: int) -> QueueEntry | None:
        entries = self._entries.get(queue_id)
        entry = None if entries is None else entries.get(pos)
        if entry is None and (pager := self._state.pager) is not None:
            queue = self._state.queues_by_id.get(queue_id)
            if queue is not None and queue.sealed.pages:
                return self._find_in_page(pager, queue, pos)
        return entry

    def _find_in_page(self, pager: Pager, queue: Queue, pos: int) -> QueueEntry | None:
        """Bring an entry back into memory from a page on disk.

        If the queue has few entries in memory, the page's other entries are brought back too. That
        saves disk reads: later records are likely to need those entries, and the page may no longer
        be cached by then, because the records of many queues alternate in the journal.
        """
        entries = self._entries.setdefault(queue.id, {})
        if len(entries) < pager.front:
            entries.update((each.pos, each) for each in pager.read_at(queue, pos))
        elif (entry := pager.take(queue, pos)) is not None:
            entries[pos] = entry
        return entries.get(pos)

    def _find_copied(self, record: CopyRecord) -> StoredBatch | None:
        """Return the batch that a COPY record replaces, or None if the replay has not seen it.

        The batch may have moved to a page on disk, so this searches the pages of the queues that
        the record names. For a dead letter, it also searches the pages of the original queue,
        because a journal repair may have lost the record of the dead-lettering.
        """
        state = self._state
        if record.seq not in state.batches and state.pager is not None:
            for each in record.entries:
                self._find(each.queue, record.seq)
                if each.dead is not None and (source := state.queues.get(each.dead.queue)):
                    self._find(source.id, record.seq)
        return state.batches.get(record.seq)

    def _add_batch(
        self, record: DelayedBatchRecord | CopyRecord, seq: int, size: int, place: int
    ) -> StoredBatch:
        return self._state.add_batch(
            seq,
            int.from_bytes(record.batch_id, "big"),
            record.sender,
            record.routing_key,
            record.count,
            record.expires_ms,
            pack(record.published_ms, size, place),
        )

    def _drop_if_nowhere(self, batch: StoredBatch) -> None:
        if batch.entries is None:
            self._state.forget(batch)

    def _batch(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        record = records.decode_batch(meta)
        batch = self._add_batch(record, lsn, size, place)
        for queue_id in record.queues:
            history = delayed_until(record.due_ms) if record.due_ms else None
            self._place(batch, queue_id, lsn, FULL[record.count], history)
        if record.published_ms > self._dedup_start_ms:
            self._state.dedup.add(
                batch.sender,
                batch.id,
                int.from_bytes(record.fingerprint, "big"),
                lsn,
                record.published_ms,
            )
        self._drop_if_nowhere(batch)

    def _copy(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        record = records.decode_copy(meta)
        before = self._find_copied(record)
        if before is not None:
            for entry in before.all_entries():
                self._remove(entry, entry.live)
        batch = self._add_batch(record, record.seq, size, place)
        for each in record.entries:
            history = None
            if each.placed_ms or each.dead or each.attempts or each.due_ms:
                attempts = {
                    times: bitmap.decode(bits, record.count)
                    for times, bits in (each.attempts or {}).items()
                }
                history = DeliveryHistory(
                    each.placed_ms, each.dead, attempts, dict(attempts), due_ms=each.due_ms
                )
            live = bitmap.decode(each.live, record.count)
            self._place(batch, each.queue, each.pos, live, history)
        self._drop_if_nowhere(batch)

    def _ack(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        record = records.decode_ack(meta)
        self._note_consumed(record.queue, record.switches)
        entry = self._find(record.queue, record.pos)
        if entry is not None:
            self._remove(entry, bitmap.decode(record.bits, entry.batch.count))

    def _attempt(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        record = records.decode_attempt(meta)
        entry = self._find(record.queue, record.pos)
        if entry is not None:
            bits = bitmap.decode(record.bits, entry.batch.count) & entry.live
            if record.crashes is None:
                entry.raise_levels(bits, attempts=True)
            else:
                entry.set_crashes(bits, record.crashes)

    def _dead(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        record = records.decode_dead(meta)
        if record.info.reason not in ("expired", DAMAGED):
            self._note_consumed(record.queue, record.switches)
        entry = self._find(record.queue, record.pos)
        if entry is None:
            return
        bits = bitmap.decode(record.bits, entry.batch.count)
        for target in record.targets:
            history = DeliveryHistory(placed_ms=record.info.at_ms, dead=record.info)
            self._place(entry.batch, target, lsn, bits, history)
        self._remove(entry, bits)

    def _redrive(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        record = records.decode_redrive(meta)
        entry = self._find(record.queue, record.pos)
        if entry is not None:
            bits = bitmap.decode(record.bits, entry.batch.count)
            self._place(
                entry.batch, record.target, lsn, bits, DeliveryHistory(placed_ms=record.at_ms)
            )
            self._remove(entry, bits)

    def _merge(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        record = records.decode_merge(meta)
        entries = self._entries.get(record.queue, {})
        if (entry := entries.get(record.pos)) is not None:
            others = [entries.pop(pos) for pos in record.others if pos in entries]
            self._state.merge(entry, others, record.dead)

    def _purge(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        record = records.decode_purge(meta)
        kept = dict(record.kept)
        queue = self._state.queues_by_id.get(record.queue)
        if queue is not None and self._state.pager is not None:
            for pos in kept:
                self._find(record.queue, pos)
            self._state.pager.drop(queue)
        for entry in list(self._entries.get(record.queue, {}).values()):
            bits = kept.get(entry.pos)
            gone = entry.live
            if bits is not None:
                gone &= ~bitmap.decode(bits, entry.batch.count)
            self._remove(entry, gone)

    def _dedup(self, lsn: int, meta: bytes, size: int, place: int) -> None:
        record = records.decode_dedup(meta)
        if record.newest_ms > self._dedup_start_ms:
            self._state.dedup.replay(record, lsn)


def copy_of(batch: StoredBatch) -> CopyRecord:
    """Return a batch's whole state, for writing it to the journal again."""
    return CopyRecord(
        batch.seq,
        batch.sender,
        batch.batch_id,
        batch.published_ms,
        batch.expires_ms,
        batch.count,
        batch.routing_key,
        [_copied(entry, batch.count) for entry in batch.all_entries()],
    )


def _copied(entry: QueueEntry, count: int) -> CopiedEntry:
    history = entry.history
    live = bitmap.encode(entry.live, count)
    if history is None:
        return CopiedEntry(entry.queue.id, entry.pos, live)
    attempts = {
        times: bitmap.encode(bits & entry.live, count)
        for times, bits in history.attempts.items()
        if bits & entry.live
    }
    state = (entry.queue.id, entry.pos, live, history.placed_ms, attempts or None, history.dead)
    return DelayedEntry(*state, history.due_ms) if history.due_ms else CopiedEntry(*state)


def delayed_until(due_ms: int) -> DeliveryHistory:
    """Return the `DeliveryHistory` for a new entry that is not delivered before `due_ms`.

    The queue's time to live also counts from that time.
    """
    return DeliveryHistory(placed_ms=due_ms, due_ms=due_ms)


def crash_records(batch: StoredBatch) -> list[CrashRecord]:
    """Return journal records that say how often consumers crashed on the batch's messages.

    Compaction and checkpoints save a batch as a `CopyRecord`, which has no field for these counts.
    So they save these records together with it.
    """
    return [
        crash_record(entry, bits, crashes)
        for entry in batch.all_entries()
        for crashes, those in entry.crashes.items()
        if (bits := those & entry.live)
    ]


def crash_record(entry: QueueEntry, bits: Bitmap, crashes: int) -> CrashRecord:
    """Return a record that sets the number of consumer crashes for messages of an entry."""
    return CrashRecord(entry.queue.id, entry.pos, bitmap.encode(bits, entry.batch.count), crashes)
