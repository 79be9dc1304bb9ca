"""What operators see of a queue: its consumers, why its messages wait, and the oldest ones."""

from __future__ import annotations

from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.protocol.envelope import Header, read_header
from ciphermq.protocol.ids import TIME_SHIFT
from ciphermq.protocol.payload import parse_queue
from ciphermq.protocol.topology import QueueInfo, QueueSpec
from ciphermq.server.broker.message_kinds import foreign_kind
from ciphermq.server.broker.payloads import UnfinishedPayload
from ciphermq.server.broker.queues import Queue, QueueEntry
from ciphermq.server.broker.times import Times
from ciphermq.server.engine.interface import ConsumerState, Peeked, QueueState, Sealed

PAUSED: Final = "paused by an operator"
DELAYED: Final = "messages were sent with a delay, and are not due yet"

_log = get_logger("engine")


def state_of(queue: Queue, times: Times) -> QueueState:
    """Return a queue's consumers, and why its messages are waiting."""
    consumers = [
        ConsumerState(
            number=each.number,
            client=each.client,
            name=each.name,
            credit=each.credit,
            unacked_batches=len(each.held),
            settled_ms=each.heard_ms and times.of_day(each.heard_ms),
        )
        for each in queue.consumers
    ]
    retried = queue.held_back_messages - queue.delayed if queue.retried else 0
    return QueueState(_held_up_by(queue), consumers, retried, sum(queue.siblings.values()))


def states_of(parts: list[Queue], times: Times, *, unconsumed: bool) -> QueueState:
    """Return the state of a cluster's queue, combined from this server's `parts` of it.

    For each client that consumes the queue, the server keeps a local queue (a part), which holds
    the batches that it has prefetched from RabbitMQ for that client. `unconsumed` says that further
    messages are waiting in RabbitMQ, and nobody consumes the queue.
    """
    found = [state_of(each, times) for each in parts]
    consumers = [consumer for each in found for consumer in each.consumers]
    if unconsumed and not consumers:
        return QueueState("no consumers", [])
    reasons = [each.held_up_by for each in found if each.held_up_by and each.consumers]
    return QueueState(next(iter(reasons), ""), consumers, sum(each.retried for each in found))


def sum_of(
    spec: QueueSpec,
    here: list[QueueInfo],
    waiting: int,
    arriving: int,
    consumers: int,
    since_ms: int = 0,
) -> QueueInfo:
    """Return the total counts of a queue that has only some of its messages at this server.

    `here` has the counts of the local queues that hold those messages. `waiting` is the number of
    batches that are stored elsewhere, and `since_ms` is when the first of those batches arrived, or
    0. `arriving` is the number of messages still to come from another engine, and `consumers` is
    the number of consumers at other servers.
    """
    return QueueInfo(
        spec=spec,
        messages_ready=waiting + arriving + sum(each.messages_ready for each in here),
        messages_unacked=sum(each.messages_unacked for each in here),
        batches=waiting + sum(each.batches for each in here),
        bytes=sum(each.bytes for each in here),
        consumers=consumers + sum(each.consumers for each in here),
        messages_onex=sum(each.messages_onex for each in here),
        oldest_ms=min(filter(None, [since_ms, *(each.oldest_ms for each in here)]), default=0),
        received=sum(each.received for each in here),
        given=sum(each.given for each in here),
        acked=sum(each.acked for each in here),
        messages_delayed=sum(each.messages_delayed for each in here),
    )


def log_abandoned(payload: UnfinishedPayload) -> None:
    """Log a large payload that is deleted because its sender did not finish it."""
    _log.warning(
        "a payload was deleted: its sender did not finish it and has not continued",
        client=payload.client,
        queue=payload.queue,
        pieces=payload.chunks,
        bytes=payload.size,
    )


def _held_up_by(queue: Queue) -> str:
    info, spec = queue.info, queue.spec
    reason = _why_waiting(queue) if info.messages_ready or info.messages_delayed else ""
    if spec.paused:
        reason = PAUSED
    if queue.messages >= spec.max_messages or info.bytes >= spec.max_bytes:
        return f"full, so that senders must wait{reason and f'; {reason}'}"
    return reason


def _why_waiting(queue: Queue) -> str:
    """Return the first reason why a queue's messages are waiting, or an empty string.

    Dead-letter queues and payload queues normally have no consumers, so that is not reported for
    them.
    """
    consumers = list(queue.consumers)
    if not consumers:
        unconsumed = queue.is_dead or parse_queue(queue.spec.name) is not None
        return "" if unconsumed else "no consumers"
    if not queue.info.oldest_ms:
        return _why_held_back(queue)
    if queue.consumers.only_foreign and queue.messages > queue.foreign_messages:
        return f"the consumers speak {foreign_kind().protocol} and can't take these messages"
    if any(each.can_take and not each.isolated for each in consumers):
        return ""
    if any(each.isolated for each in consumers):
        return "delivered one at a time: consumers crashed with these messages unacked"
    if all(each.credit <= 0 for each in consumers):
        return "consumers have as many unacked messages as they take"
    return "consumers don't read what is sent to them"


def _why_held_back(queue: Queue) -> str:
    if queue.retried:
        return "messages were nacked or requeued, and wait for another delivery attempt"
    if queue.held_back_messages > queue.delayed:
        return "messages are damaged"
    return DELAYED


def peeked(entry: QueueEntry, sealed: Sealed | None, pos: int = 0) -> Peeked:
    """Describe a waiting batch for an operator. Without `sealed`, its header is incomplete."""
    batch = entry.batch
    return Peeked(
        batch_id=batch.batch_id,
        # A kind of message that an extension adds has no batch header, so one is built from the
        # broker's metadata.
        header=_known(entry) if sealed is None or batch.foreign else read_header(sealed),
        live=entry.live,
        size=batch.size,
        published_ms=batch.published_ms,
        redeliveries=entry.delivery_count(entry.live),
        unacked=entry.queue.unacked_in(entry) != 0,
        dead=entry.dead,
        due_ms=entry.due_ms,
        pos=pos,
        foreign_receiver=foreign_kind().receiver_of(sealed) if batch.foreign and sealed else "",
    )


def _known(entry: QueueEntry) -> Header:
    """Build the header of a batch from what the broker remembers of it."""
    batch = entry.batch
    return Header(
        sender=batch.sender,
        certificate_sha256=b"",
        batch_id=batch.batch_id,
        created_ms=batch.published_ms if batch.foreign else batch.id >> TIME_SHIFT,
        expires_ms=batch.expires_ms,
        exchange="",
        routing_key=batch.routing_key,
        count=batch.count,
        commitment=b"",
        receivers=(),
    )
