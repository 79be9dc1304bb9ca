"""Unacked deliveries: which connection has them, and until when.

A delivery is identified by its tag and belongs to one owner, the connection. It shrinks as its
messages are settled, and ends with the last. Only its owner can settle it. Settling a message twice
is no error, because clients resend acks when a connection is slow.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

from ciphermq._common import limits
from ciphermq.errors import AccessRefused, BadRequest
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.server.broker.message_kinds import MessageKind
from ciphermq.server.broker.queues import Consumer, ConsumerSink, Queue, QueueEntry, Unacked
from ciphermq.server.broker.sorted_keys import SortedKeys
from ciphermq.server.broker.timers import TimerWheel

LATE_DELIVERIES: Final = 4096  # limit
"""Maximum timed-out deliveries remembered for a connection.

Their messages can still be acknowledged, as long as no other consumer has received them.
"""

CANDIDATE_ISOLATION: Final = 10.0  # limit
"""Seconds for which a consumer gets no other delivery after it got messages that are suspected of
crashing consumers. The time is limited because most crashes happen at once, and a long-running
handler must not keep the consumer from other messages.
"""


_TIMEOUT_QUANTUM_MS: Final = 50
_TAG_TIME_SHIFT: Final = 20
"""Delivery tags count up from the broker's start time in ms, shifted left by this many bits. That
allows a million tags for each millisecond.
"""


class ConnectionDeliveries:
    """A connection's consumers and unacked deliveries."""

    __slots__ = ("consumers", "held", "isolated", "late", "owner", "stalled_on")

    def __init__(self, owner: object) -> None:
        # `Deliveries` stores this object under the owner's id(). Keep a reference to the owner, so
        # that no other object can get the same id.
        self.owner = owner
        self.consumers: dict[int, Consumer] = {}
        self.held: dict[int, Unacked] = {}
        self.isolated = 0
        """How many of the connection's deliveries may contain a poison message and are therefore
        isolated: their consumers get no other delivery for now.
        """
        self.late: dict[int, tuple[QueueEntry, Bitmap]] = {}
        """Deliveries that timed out recently, by tag."""
        self.stalled_on: dict[int, tuple[int, Bitmap]] = {}
        """For each consumer, the message that it was working on when one of its deliveries timed
        out. The value is the position of the message's queue entry, and the message's bit in that
        entry.
        """


class Deliveries:
    """All deliveries and consumers, by number and by the connection that owns them."""

    def __init__(self, wake: Callable[[Queue], None], listed: SortedKeys) -> None:
        """`wake` is called with each queue that may have something to deliver again.

        `listed` is the broker's `NameIndex.consumers`, which this object keeps up to date.
        """
        self._listed = listed
        self._wake = wake
        self.consumers: dict[int, Consumer] = {}
        self.timeouts: TimerWheel[Unacked] = TimerWheel(
            _TIMEOUT_QUANTUM_MS, lambda held: held.bits != 0 and held.deadline_ms != 0
        )
        self.isolations: TimerWheel[Unacked] = TimerWheel(
            _TIMEOUT_QUANTUM_MS, lambda held: held.isolated
        )
        self._named: dict[tuple[Queue, str, str], Consumer] = {}
        self._held: dict[int, Unacked] = {}
        self._connections: dict[int, ConnectionDeliveries] = {}
        self._first_tag = self._last_tag = 0
        self._last_consumer = 0

    def __len__(self) -> int:
        return len(self._held)

    def begin(self, now: int) -> None:
        """Make the delivery tags higher than all tags from before the broker's start.

        Otherwise a late ack from before a restart could settle another delivery with the same tag.
        """
        self._first_tag = self._last_tag = now << _TAG_TIME_SHIFT

    # --- consumers ----------------------------------------------------------------------------

    def add_consumer(
        self,
        queue: Queue,
        client: str,
        name: str,
        sink: ConsumerSink,
        *,
        instance: str = "",
        kind: MessageKind | None = None,
    ) -> Consumer:
        """Add a consumer with a new number and no credit."""
        self._last_consumer += 1
        consumer = Consumer(
            self._last_consumer,
            queue,
            client,
            name,
            sink,
            instance=instance,
            foreign=kind is not None,
        )
        if kind is not None:
            consumer.untimed = not kind.has_ack_timeout
            consumer.free_redeliveries = not kind.redelivery_takes_credit
        self.consumers[consumer.number] = consumer
        self._connection(sink.owner).consumers[consumer.number] = consumer
        queue.consumers.add(consumer)
        if name:
            self._named[queue, client, name] = consumer
        self._listed.add((queue.spec.name, consumer.number, sink.owner))
        return consumer

    def named(self, queue: Queue, client: str, name: str) -> Consumer | None:
        """Return a client's consumer of this name, which a new one would supersede, or None."""
        return self._named.get((queue, client, name))

    def cancelled_namesakes(
        self, queue: Queue, client: str, name: str, instance: str
    ) -> list[Consumer]:
        """Return the cancelled consumers that a new consumer of the receiver `instance` supersedes.

        A receiver pauses by cancelling its consumer, which keeps the running calls' messages. If
        the receiver then dies unnoticed, its successor would get those messages after later ones.
        So a name is taken from the whole receiver, as long as it has any consumer on the queue. A
        receiver without one is stopping, and is about to settle its messages.
        """
        others = {each.instance for each in queue.consumers} - {"", instance}
        holders = dict.fromkeys(held.consumer for held in queue.held.values()) if others else {}
        return [
            each
            for each in holders
            if each is not None
            and each.number not in self.consumers
            and (each.client, each.name) == (client, name)
            and each.instance in others
        ]

    def remove_consumer(self, consumer: Consumer) -> None:
        """Stop delivering to the consumer; its unacked messages stay with its connection."""
        del self.consumers[consumer.number]
        consumer.queue.consumers.remove(consumer)
        self._named.pop((consumer.queue, consumer.client, consumer.name), None)
        self._listed.remove((consumer.queue.spec.name, consumer.number, consumer.sink.owner))
        connection = self._connection(consumer.sink.owner)
        connection.consumers.pop(consumer.number, None)
        connection.stalled_on.pop(consumer.number, None)
        self._forget_if_idle(connection)

    # --- deliveries ---------------------------------------------------------------------------

    def add(
        self,
        entry: QueueEntry,
        bits: Bitmap,
        owner: object,
        consumer: Consumer | None,
        *,
        recovered: int,
        now: int,
        untimed: bool = False,
        candidates: bool = False,
    ) -> Unacked:
        """Create a delivery of messages that the caller has already taken from their queue.

        With `untimed`, the delivery has no ack timeout.
        """
        self._last_tag += 1
        tag = self._last_tag
        queue = entry.queue
        redeliveries = entry.delivery_count(bits) if entry.history else 0
        timeout_ms = 0 if untimed else (consumer or queue.spec).ack_timeout_ms
        deadline_ms = now + timeout_ms if timeout_ms else 0
        held = Unacked(
            tag,
            entry,
            bits,
            owner,
            consumer,
            redeliveries,
            redeliveries > 0 or entry.pos <= recovered,
            deadline_ms,
            deadline_ms,
            candidates,
        )
        connection = self._connection(owner)
        self._held[tag] = queue.held[tag] = connection.held[tag] = held
        if consumer is not None:
            consumer.held[tag] = held
        if candidates:
            self._isolate(held, connection, 1)
            self.isolations.add(now + int(CANDIDATE_ISOLATION * 1000), held)
        messages = bits.bit_count()
        queue.unacked += messages
        queue.delivered += messages
        if consumer is None or consumer.number != queue.last_consumer:
            queue.switches += 1
            queue.last_consumer = 0 if consumer is None else consumer.number
        if deadline_ms:
            self.timeouts.add(deadline_ms, held)
        return held

    def find(self, owner: object, tag: int) -> Unacked | None:
        """Return the delivery; None if it is settled, has timed out or its queue was deleted."""
        held = self._held.get(tag)
        if held is None:
            if not self._first_tag < tag <= self._last_tag:
                raise BadRequest(f"no delivery since the broker's start had the tag {tag}")
            return None
        if held.owner is not owner:
            raise AccessRefused(f"delivery {tag} belongs to another connection")
        return held

    def touch(self, held: Unacked, now: int, *, settles: bool) -> None:
        """Restart the ack timeout, because the consumer has shown that it is alive.

        `settles` says whether the consumer has also settled any messages.
        """
        if held.deadline_ms:
            held.deadline_ms = now + held.timeout_ms
        consumer = held.consumer
        if consumer is not None:
            consumer.heard_ms = now
            if settles:
                consumer.settled_tag = max(consumer.settled_tag, held.tag)
                consumer.stalled_tag = 0

    def follow_timeout(self, queue: Queue, before_ms: int) -> None:
        """Extend the ack timeout of a queue's consumers and deliveries after a settings update.

        `before_ms` is the queue's former timeout. If the new timeout is shorter, existing consumers
        and deliveries keep their longer one.
        """
        new_ms = queue.spec.ack_timeout_ms
        for held in queue.held.values():
            if not new_ms:
                held.deadline_ms = 0
            elif held.deadline_ms:
                old_ms = before_ms if held.consumer is None else held.timeout_ms
                held.deadline_ms += max(0, new_ms - old_ms)
        cancelled = (held.consumer for held in queue.held.values() if held.consumer is not None)
        for consumer in {*queue.consumers, *cancelled}:
            if consumer.ack_timeout_ms:
                consumer.ack_timeout_ms = new_ms and max(new_ms, consumer.ack_timeout_ms)

    def take_back(self, held: Unacked, bits: Bitmap) -> None:
        """Remove messages from a delivery, because they are not unacked any more.

        The delivery ends when none is left.
        """
        held.bits &= ~bits
        entry = held.entry
        entry.queue.unacked -= bits.bit_count()
        if held.bits:
            if held.blameless:
                self.end_needless_isolation(held)
            return
        tag = held.tag
        del self._held[tag]
        del entry.queue.held[tag]
        connection = self._connection(held.owner)
        del connection.held[tag]
        if held.isolated:
            self._isolate(held, connection, -1)
        if held.consumer is not None:
            del held.consumer.held[tag]
        self._forget_if_idle(connection)
        if held.filed_ms:
            self.timeouts.drop(held.filed_ms)

    def overdue(self, now: int, most: int) -> list[Unacked]:
        """Return deliveries that have timed out."""
        found = []
        for held in self.timeouts.due(now, most):
            consumer = held.consumer
            if held.deadline_ms <= now and consumer is not None and held.tag > consumer.settled_tag:
                # The consumer has settled nothing in this delivery or a later one, so it may still
                # have been busy with older deliveries. So count the timeout from the consumer's
                # last activity, and not from when this delivery was sent.
                held.deadline_ms = max(held.deadline_ms, consumer.heard_ms + held.timeout_ms)
            if held.deadline_ms <= now:
                held.filed_ms = 0
                found.append(held)
            else:
                held.filed_ms = held.deadline_ms
                self.timeouts.add(held.filed_ms, held)
        return found

    def note_timed_out(self, held: Unacked, bits: Bitmap) -> None:
        """Remember the messages of a timed-out delivery; its consumer may still settle them."""
        connection = self._connection(held.owner)
        connection.late[held.tag] = (held.entry, bits)
        if len(connection.late) > LATE_DELIVERIES:
            del connection.late[next(iter(connection.late))]

    def forget_late(self, owner: object, tag: int, bits: Bitmap | None) -> None:
        """Note that the consumer has nacked the messages `bits` of a timed-out delivery.

        The broker remembers a timed-out delivery, because its consumer may still ack it. Such a
        late ack can mean "all remaining messages of the delivery", and must then not include those
        that were nacked. So this method removes the nacked messages from the remembered delivery.
        """
        connection = self._connections.get(id(owner))
        if connection is not None and (found := connection.late.get(tag)) is not None:
            connection.late[tag] = (found[0], 0 if bits is None else found[1] & ~bits)

    def late(self, owner: object, tag: int) -> tuple[QueueEntry, Bitmap] | None:
        """Return the messages of the owner's timed-out delivery that were not redelivered since."""
        connection = self._connections.get(id(owner))
        found = None if connection is None else connection.late.get(tag)
        if found is None:
            return None
        entry, bits = found
        return (entry, bits) if (bits := bits & entry.ready) else None

    def blame_timeout(self, held: Unacked) -> bool:
        """Note that a delivery has timed out; return whether its consumer was working on it.

        Suppose that an earlier delivery to this consumer has timed out, and the consumer has
        settled nothing since. It is then probably still stuck at that earlier message, so later
        messages are not blamed.
        """
        if held.waits:
            return False
        if (consumer := held.consumer) is None:
            return True
        if held.tag > consumer.settled_tag and consumer.stalled_tag:
            pos, bit = self._connection(held.owner).stalled_on.get(consumer.number, (0, 0))
            if held.entry.pos != pos or not held.bits & bit:
                return False
        elif not consumer.stalled_tag and consumer.number in self.consumers:
            first = held.entry.pos, held.bits & -held.bits
            self._connection(held.owner).stalled_on[consumer.number] = first
        consumer.stalled_tag = self._last_tag
        return True

    # --- owners -------------------------------------------------------------------------------

    def consumers_of(self, owner: object) -> Iterable[Consumer]:
        """Return the consumers of the connection `owner`."""
        connection = self._connections.get(id(owner))
        return list(connection.consumers.values()) if connection else ()

    def held_by(self, owner: object) -> Iterable[Unacked]:
        """Return the unacked deliveries of the connection `owner`."""
        connection = self._connections.get(id(owner))
        return list(connection.held.values()) if connection else ()

    def _isolate(self, held: Unacked, connection: ConnectionDeliveries, change: int) -> None:
        held.isolated = change > 0
        connection.isolated += change
        if held.consumer is not None:
            held.consumer.isolated += change
        if not connection.isolated:
            # The connection has no suspected poison message in isolation any more. So other
            # messages may be delivered to it again, from any of its queues.
            for consumer in connection.consumers.values():
                self._wake(consumer.queue)

    def end_needless_isolation(self, held: Unacked) -> None:
        """End a delivery's isolation if all of its unsettled messages only wait for a retry."""
        # A message that waits for a worker is still a candidate, and its call is about to begin.
        if held.isolated and not held.bits & (~held.blameless | held.entry.candidates):
            self._isolate(held, self._connection(held.owner), -1)

    def end_isolations(self, now: int, most: int) -> None:
        """Resume deliveries to the consumers whose isolation time is over.

        After a consumer has received a suspected poison message, it gets no other delivery for up
        to `CANDIDATE_ISOLATION` seconds.
        """
        for held in self.isolations.due(now, most):
            self._isolate(held, self._connection(held.owner), -1)

    def is_isolating(self, owner: object) -> bool:
        """Whether a consumer of this connection is isolated with a suspected poison message.

        Such a consumer gets no other delivery for a while, so that a crash can be traced to the
        message.
        """
        connection = self._connections.get(id(owner))
        return connection is not None and connection.isolated > 0

    def blamed(self, owner: object) -> Iterable[Unacked]:
        """Return the unacked deliveries that may be to blame if the connection `owner` is lost.

        These are each consumer's oldest deliveries, which it may have been working on, and any
        deliveries of suspected poison messages. Deliveries that only wait are left out.
        """
        seen: Counter[int] = Counter()
        found = []
        for held in self.held_by(owner):
            if not held.bits & ~held.blameless:
                continue
            consumer = held.consumer.number if held.consumer else 0
            seen[consumer] += 1
            if held.candidates or seen[consumer] <= limits.BLAMED_DELIVERIES:
                found.append(held)
        return found

    def _connection(self, owner: object) -> ConnectionDeliveries:
        connection = self._connections.get(id(owner))
        if connection is None:
            connection = self._connections[id(owner)] = ConnectionDeliveries(owner)
        return connection

    def forget(self, owner: object) -> None:
        """Forget a connection that has ended and has nothing unacked any more."""
        self._connections.pop(id(owner), None)

    def _forget_if_idle(self, connection: ConnectionDeliveries) -> None:
        if not (connection.held or connection.consumers or connection.late):
            self.forget(connection.owner)
