"""Decides whether a queue accepts a new consumer when exclusive consumers are involved.

An exclusive consumer has its queue to itself until it has ended *and* its last delivery is settled
or back in the queue. If a successor began earlier, it would get newer messages before the unacked
older ones.

The broker keeps no list of standbys: it refuses them, and they ask again.
"""

from __future__ import annotations

from collections.abc import Collection

from ciphermq.errors import Unavailable
from ciphermq.server.broker.queues import Consumer, Queue


def admit(queue: Queue, *, exclusive: bool, superseded: Collection[Consumer] = ()) -> None:
    """Check that a consumer or a fetch may begin, or raise `Unavailable`.

    `superseded` are the consumers that the new one replaces, so they don't count as other
    consumers.
    """
    if not (exclusive or queue.exclusive):
        return
    has_consumers = len(queue.consumers) > len(superseded)
    if has_consumers or any(each.consumer not in superseded for each in queue.held.values()):
        name = queue.spec.name
        raise Unavailable(
            f"queue {name!r} has an exclusive consumer"
            if queue.exclusive
            else f"queue {name!r} has consumers that are not exclusive, or their unacked messages"
        )
    queue.exclusive = exclusive
