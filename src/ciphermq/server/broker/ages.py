"""How old a queue's messages are: for operators, and for receivers that delete old keys.

Both answers take a pass over entries, so neither is a part of `Queue.info`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain

from ciphermq.errors import NotFound, SenderNotAllowed
from ciphermq.protocol.ids import TIME_SHIFT
from ciphermq.server.broker.merging import split_reasons
from ciphermq.server.broker.queues import Queue, QueueEntry
from ciphermq.server.broker.state import BrokerState


def earliest(times_ms: Iterable[int], since_ms: int = 0) -> int:
    """Return the earliest time that is not before `since_ms`. The time 0 stands for none."""
    return min((each for each in times_ms if each and each >= since_ms), default=0)


def oldest_message_ms(queue: Queue) -> int:
    """Return since when the oldest ready, unacked or retried message has waited; 0: none does."""
    entries = chain((held.entry for held in queue.held.values()), queue.retried)
    return earliest(chain((entry.waiting_ms for entry in entries), [queue.oldest_ready_ms()]))


def needs_key(entry: QueueEntry) -> bool:
    """Whether a receiver should keep the key that an entry is sealed to.

    A sender that the receiver has refused must not be able to keep its old keys alive.
    """
    if (dead := entry.dead) is None or entry.batch.foreign:
        return not entry.batch.foreign
    return any(each.reason != SenderNotAllowed.code for each, _ in split_reasons(dead, entry.live))


def oldest_sealed_ms(state: BrokerState, queue: Queue, since_ms: int) -> int:
    """Return the earliest sealing time from `since_ms` on among a queue's batches; 0: none.

    The time may be too early, but never too late.
    """
    return earliest(_sealing_times(state, queue, since_ms), since_ms)


def _sealing_times(state: BrokerState, queue: Queue, since_ms: int) -> Iterator[int]:
    for entry in filter(needs_key, queue.entries()):
        batch = entry.batch
        yield batch.id >> TIME_SHIFT
        if state.payloads.found and state.payloads.is_manifest(batch.sender, batch.id):
            with suppress(NotFound):  # a resumed upload has chunks from days before its manifest
                yield state.payloads.chunk(batch, 1).id >> TIME_SHIFT
    for page in queue.sealed.pages:
        if state.pager is not None and (span := state.pager.sealing_span(page)):
            first_ms, last_ms = span
            yield min(max(first_ms, since_ms), last_ms)
