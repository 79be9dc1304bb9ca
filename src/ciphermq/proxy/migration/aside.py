"""Temporary virtual hosts that hold messages while a vhost moves to another broker.

To *set aside* messages is to move them into the temporary virtual host whose name begins with
`ASIDE`. It has one queue for each original queue whose messages are set aside. No client has access
to it, and the moved vhost's policies and limits don't apply. When an interrupted move is continued,
the set-aside messages are moved before those still in their queue. When a move is undone, the
set-aside messages come last: the messages still at the source are set aside, the target's messages
go back into the queue, and then the set-aside messages follow.

A second temporary virtual host (`LEFT`) holds the messages that the target refuses because they are
too large or their queue is full. The other messages are moved regardless.

A third (`KEPT`) is for queues that would expire while a move is interrupted. It holds the messages
that had already been moved into such a queue. When the move resumes, these messages go back into
their queue before any more messages are moved there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

import pamqp.commands as spec

from ciphermq.errors import MoveError
from ciphermq.proxy.migration import limits, methods
from ciphermq.proxy.migration.amqp_client import AmqpClient, nothing
from ciphermq.proxy.migration.broker import MoveEnd
from ciphermq.proxy.migration.message import MovedMessage
from ciphermq.proxy.migration.moved_queue import temporary_name

LEFT: Final = "ciphermq.left."
KEPT: Final = "ciphermq.kept."


async def open_temporary(broker: MoveEnd, prefix: str, vhost: str, queue: str) -> AmqpClient:
    """Connect to the move's temporary virtual host for `vhost`, creating it if necessary. Declare
    the queue there, and enable publisher confirms.
    """
    name = temporary_name(prefix, vhost)
    if await broker.api.ask("GET", "vhosts", name) is None:
        await broker.api.ask("PUT", "vhosts", name, body={})
    await broker.grant_access(name)
    link = await broker.link(name)
    declare = methods.AmqpDeclareQueue(
        queue=queue, durable=True, arguments={"x-queue-type": "classic"}
    )
    await link.call(declare, spec.Queue.DeclareOk)
    await link.call(spec.Confirm.Select(), spec.Confirm.SelectOk)
    return link


async def keep(link: AmqpClient, queue: str, messages: Sequence[MovedMessage]) -> None:
    """Store `messages` in a `queue` of a temporary virtual host, and close the connection.

    Each message's properties are packed into one header, so that the broker doesn't act on them
    (see `MovedMessage.wrapped`). This waits until the broker has confirmed all messages. Raises
    `MoveError` or `TransportError`.
    """
    waiting = set(range(1, len(messages) + 1))
    done = asyncio.get_running_loop().create_future()

    def confirmed(number: int, multiple: bool, taken: bool) -> None:
        waiting.difference_update(
            [each for each in waiting if each == number or (multiple and each < number)]
        )
        if not taken and not done.done():
            done.set_exception(
                MoveError(f"{link.address!r} refuses to keep a message of {queue!r}")
            )
        if not waiting and not done.done():
            done.set_result(None)

    def failed(error: Exception) -> None:
        if not done.done():
            done.set_exception(error)

    link.on_confirm, link.on_failure = confirmed, failed
    try:
        for message in messages:
            link.publish(b"", queue.encode(), message.wrapped(link.frame_max))
        async with asyncio.timeout(limits.MOVE_QUIET_TIMEOUT):
            await done
    except TimeoutError:
        raise MoveError(f"{link.address!r} does not take back a message of {queue!r}") from None
    finally:
        link.on_failure = nothing
        await link.close()


async def count_temporary(broker: MoveEnd, prefix: str, vhost: str) -> dict[str, int]:
    """Count the messages in the move's temporary virtual host for `vhost`, by queue."""
    name = temporary_name(prefix, vhost)
    if await broker.api.ask("GET", "vhosts", name) is None:
        return {}
    await broker.grant_access(name)
    listed = await broker.api.queues(name)
    counts = await broker.counts(name, [each["name"] for each in listed])
    return {queue: count for queue, count in counts.items() if count}
