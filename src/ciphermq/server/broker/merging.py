"""Merges the queue entries that arise when a batch's messages are rejected or redriven singly.

Each rejection creates a separate entry in the dead-letter queue, and each redrive creates one in
the original queue. Delivering these entries separately would be wasteful: a delivery always carries
the whole sealed batch, even if it is for only one of the batch's messages. The same holds for a
message in RabbitMQ. So a batch's entries in one queue are merged before they are delivered. Dead
letters keep their own reasons, as the `parts` of the merged entry's `DeadInfo`.
"""

from __future__ import annotations

from typing import Final

import msgspec

from ciphermq.protocol import bitmap
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.protocol.topology import DeadInfo, DeadPart
from ciphermq.server.broker.queues import QueueEntry
from ciphermq.server.broker.records import MergeRecord, RecordKind
from ciphermq.server.broker.state import BrokerState

_SAME_TIME_MS: Final = 60_000
"""When dead letters are merged into one entry, those with the same reason and detail share one
timestamp if they are at most this many milliseconds apart.
"""
_SAME_EXPIRY_MS: Final = 1000
"""Two entries of a batch are merged only if their expiry times differ by at most this many
milliseconds. The merged entry expires at the earlier time.
"""
_MAX_REASON_BYTES: Final = 32 * 1024
"""Maximum size of the dead-letter reasons of one entry's messages, as JSON. In a cluster the
reasons are in a RabbitMQ header, which must fit into a frame (128 KiB by default).
"""
_PART_BYTES: Final = 32
"""The approximate size in JSON of one dead-letter reason (a `DeadPart`), not counting the texts of
its reason and detail.
"""


def merge_siblings(state: BrokerState, entry: QueueEntry) -> None:
    """Merge into `entry` the batch's other entries in the same queue.

    Only entries that were never delivered from that queue are merged. An entry that was delivered
    has delivery counts of its own.
    """
    dead = entry.dead
    if not _is_untouched(entry) or (dead is not None and dead.parts):
        return
    reasons = None if dead is None else ReasonMerger(dead, entry.live)
    live, expires_ms, others = entry.live, entry.expires_ms, []
    for other in entry.batch.all_entries():
        if (
            other.queue is entry.queue
            and entry.pos < other.pos <= state.durable
            and not other.live & live
            and _is_untouched(other)
            and (other.dead and other.dead.queue) == (dead and dead.queue)
            and 0 <= other.expires_ms - expires_ms <= _SAME_EXPIRY_MS
        ):
            if reasons is not None and other.dead and not reasons.add(other.dead, other.live):
                break
            live |= other.live
            others.append(other)
    if others:
        merged = None if reasons is None else reasons.merged()
        record = MergeRecord(entry.queue.id, entry.pos, [each.pos for each in others], merged)
        state.append(RecordKind.MERGE, record)
        state.merge(entry, others, merged)


def _is_untouched(entry: QueueEntry) -> bool:
    """Whether an entry was dead-lettered or redriven to its queue, and not delivered since."""
    history = entry.history
    if history is None or entry.held or entry.pos == entry.batch.seq:
        return False
    return not any(bits & entry.live for levels in history.levels for bits in levels.values())


class ReasonMerger:
    """Merges the dead-letter reasons of messages that share a batch and a source queue."""

    def __init__(self, first: DeadInfo, bits: Bitmap) -> None:
        self._messages: dict[DeadInfo, Bitmap] = {}
        self._latest: dict[tuple[str, str], DeadInfo] = {}
        self._bytes = 0
        self.add(first, bits)

    def add(self, dead: DeadInfo, bits: Bitmap) -> bool:
        """Add messages if their reasons fit within `_MAX_REASON_BYTES`; return whether they do."""
        parts = [(self._known(each), those) for each, those in split_reasons(dead, bits)]
        size = sum(
            len(msgspec.json.encode((each.reason, each.detail))) + _PART_BYTES
            for each, _ in parts
            if each not in self._messages
        )
        if self._messages and size and self._bytes + size > _MAX_REASON_BYTES:
            return False
        self._bytes += size
        for each, those in parts:
            self._latest[each.reason, each.detail] = each
            self._messages[each] = self._messages.get(each, 0) | those
        return True

    def _known(self, dead: DeadInfo) -> DeadInfo:
        known = self._latest.get((dead.reason, dead.detail), dead)
        return known if abs(dead.at_ms - known.at_ms) <= _SAME_TIME_MS else dead

    def merged(self) -> DeadInfo:
        """Return one `DeadInfo` that holds the dead-letter reasons of all added messages."""
        (first, _), *others = self._messages.items()
        parts = tuple(
            DeadPart(tuple(bitmap.indices(bits)), each.reason, each.detail, each.at_ms)
            for each, bits in others
        )
        return msgspec.structs.replace(first, parts=parts)


def split_reasons(dead: DeadInfo, bits: Bitmap) -> list[tuple[DeadInfo, Bitmap]]:
    """Split the dead letters `bits` into groups that each have a single reason."""
    if not dead.parts:
        return [(dead, bits)]
    found = []
    for part in dead.parts:
        if those := bitmap.of(part.messages) & bits:
            found.append((DeadInfo(dead.queue, part.reason, part.detail, part.at_ms), those))
            bits &= ~those
    return [(msgspec.structs.replace(dead, parts=()), bits), *found] if bits else found


def first_reason(dead: DeadInfo, bits: Bitmap) -> tuple[DeadInfo, Bitmap]:
    """Return the first dead letter's reason, and all messages in `bits` that share it."""
    first = (bits & -bits).bit_length() - 1
    for part in dead.parts:
        if first in part.messages:
            reason = DeadInfo(dead.queue, part.reason, part.detail, part.at_ms)
            return reason, bitmap.of(part.messages) & bits
    return split_reasons(dead, bits)[0]
