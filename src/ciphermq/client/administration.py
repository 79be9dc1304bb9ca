"""A client's requests about queues, exchanges and the broker's state."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

from ciphermq import limits
from ciphermq.client import queue_properties
from ciphermq.client.context import ClientContext
from ciphermq.errors import UsageError
from ciphermq.model import ids
from ciphermq.model.topology import ExchangeType
from ciphermq.v1.message import is_message_id
from ciphermq.wire.cmq2 import frames


class Administration:
    """The methods of `Client` that need nothing but its connection."""

    _context: ClientContext

    async def declare_queue(self, name: str, **properties: Any) -> None:
        """Create a queue that this client owns. Does nothing if it exists with the same properties.

        `properties`, each with a default: `max_messages` and `max_bytes`, above which publishes are
        refused; `ttl_ms`, the longest a message waits here (0: as long as its batch lives);
        `dead_letter_exchange` and `dead_letter_key`, where dead letters go instead of to
        ``dead.<name>``; `max_tries`, after which a message is dead-lettered; `ack_timeout_ms`,
        after which a receiver's unacked messages go to another. Sizes are in bytes, times in
        milliseconds or a `timedelta`.

        Raises `PreconditionFailed` when it exists with other properties, `BadRequest` for an
        unknown property, a value out of bounds or an invalid name, `AccessRefused` for a client's
        inbox, `ResourceLimit` when the broker has as many queues as it may.
        """
        queue = {"name": name, **queue_properties.in_milliseconds(properties)}
        await self._context.request(frames.Declare, again=True, queue=queue)

    async def update_queue(self, name: str, **properties: Any) -> None:
        """Change properties of a queue or an inbox. Its messages and receivers stay.

        Programs may go on declaring the queue with its first properties.

        Args:
            name: The queue; `Client.name` for this client's inbox.
            properties: Some of those of `declare_queue`. None restores a default. A lower limit
                drops no message; `ttl_ms` also applies to the messages that wait; a shorter
                `ack_timeout_ms` applies to receivers that start later.

        Raises:
            NotFound: There is no such queue.
            AccessRefused: This client may not configure it.
            BadRequest: A property is unknown or out of bounds, or it is a dead-letter queue.
            PreconditionFailed: A cluster can't raise a limit above the declared one.
            Unavailable: The broker is too old for this.
            ConnectionLost: The connection ended before the answer; the call may be repeated.
        """
        await queue_properties.update_queue(self._context, name, properties)

    async def queue_info(self, name: str) -> dict[str, Any]:
        """A queue's properties, counts and bindings.

        Returns:
            A dict with `name`, `owner`, `inbox`, every property of `declare_queue`,
            `messages_ready`, `messages_unacked`, `messages_delayed`, `batches`, `bytes`,
            `consumers`, `oldest_ms`, and `bindings`: dicts of `exchange` and `routing_key`.

        Raises:
            NotFound: There is no such queue, or this client may not see it.
        """
        return await queue_properties.queue_info(self.rows, name)

    async def declare_exchange(
        self, name: str, kind: ExchangeType | str = ExchangeType.DIRECT
    ) -> None:
        """Create an exchange that this client owns. Does nothing if it exists with the same kind.

        `kind`: `direct` routes to the queues bound with the same routing key, `fanout` to all bound
        queues, `topic` to those bound with a pattern that matches (``*`` is one word between dots,
        ``#`` any number of them).

        Raises `PreconditionFailed` when it exists with another kind, `BadRequest` for an invalid
        name, `ResourceLimit` when the broker has as many exchanges as it may.
        """
        if kind not in {each.value for each in ExchangeType}:
            raise UsageError(f"no kind {kind!r} of exchange: use {', '.join(ExchangeType)}")
        exchange = {"name": name, "type": ExchangeType(kind).value}
        await self._context.request(frames.Declare, again=True, exchange=exchange)

    async def delete_queue(
        self, name: str, *, if_empty: bool = False, if_unused: bool = False
    ) -> int:
        """Delete a queue with its messages and bindings, and end its receivers. Returns how many
        messages were deleted, unacked ones included.

        `if_empty`, `if_unused`: only while it has no messages, or no receivers; otherwise
        `PreconditionFailed`. Raises `NotFound`, `AccessRefused`; `ConnectionLost` when the
        connection ends before the answer, so that the queue may be deleted or not.
        """
        lost: int = await self._context.request(
            frames.Delete, queue=name, if_empty=if_empty, if_unused=if_unused
        )
        return lost

    async def delete_exchange(self, name: str, *, if_unused: bool = False) -> None:
        """Delete an exchange with its bindings. The queues and their messages stay.

        `if_unused`: only while nothing is bound to it; otherwise `PreconditionFailed`. Raises
        `NotFound`, `AccessRefused`, `BadRequest` for the default exchange; `ConnectionLost` as
        `delete_queue` does.
        """
        await self._context.request(frames.Delete, exchange=name, if_unused=if_unused)

    async def bind(self, exchange: str, queue: str, routing_key: str = "") -> None:
        """Have `exchange` also route to `queue` what is published with a key that matches
        `routing_key` (a fanout exchange: any key). Does nothing if the binding exists.

        Messages published before are not moved. The client must own both, be an administrator, or
        have an access rule. Raises `NotFound` when either doesn't exist, `AccessRefused`,
        `BadRequest` for the default exchange, `ResourceLimit` when the broker has as many bindings
        as it may.
        """
        await self._context.request(
            frames.Bind, again=True, exchange=exchange, queue=queue, routing_key=routing_key
        )

    async def unbind(self, exchange: str, queue: str, routing_key: str = "") -> None:
        """The reverse of `bind`, with the same arguments. Messages in the queue stay there. The
        client needs rights to the queue only.

        Raises `NotFound` when there is no such binding, otherwise as `bind` does. The client
        repeats the request when a connection breaks, so `NotFound` may also mean that it was done.
        """
        await self._context.request(
            frames.Unbind, again=True, exchange=exchange, queue=queue, routing_key=routing_key
        )

    async def purge(self, queue: str) -> int:
        """Delete all waiting messages of a queue, and return how many. Receivers keep their unacked
        messages, which return to the queue if they are not acknowledged.

        Raises `NotFound`, `AccessRefused`; `ConnectionLost` as `delete_queue` does.
        """
        removed: int = await self._context.request(frames.Purge, queue=queue)
        return removed

    async def peek(self, queue: str, batches: int = 10) -> list[dict[str, Any]]:
        """The first batches of a queue, as far as they can be seen without a key. They stay in the
        queue.

        At most so many `batches`, 1 to `limits.MAX_PEEK`, oldest first, each a dict:

        * `batch_id`: 16 bytes; `sender`; `receivers`: a list of clients; `exchange`, `routing_key`
        * `messages`: how many are in the queue, of `count` in the batch; `bitmap`: which ones
        * `size`: bytes of the sealed batch
        * `created_ms`, `expires_ms` (0: never), `published_ms`: milliseconds since 1970
        * `redeliveries`: earlier deliveries of its most retried message
        * `unacked`: whether a receiver has unacked messages of it
        * `dead`: in a dead-letter queue a dict of `queue`, `reason`, and where they are known
          `detail` and `at_ms`; otherwise None

        Sender and broker state these values; only a receiver can verify them. Raises `NotFound`,
        `AccessRefused`, `BadRequest` for another number of batches.
        """
        rows: list[dict[str, Any]] = await self._context.request(
            frames.Peek, again=True, queue=queue, batches=batches
        )
        return rows

    async def redrive(self, queue: str, messages: int | None = None) -> int:
        """Move dead letters back to the queues they came from, unchanged, with their tries reset.
        Returns how many messages were moved.

        `queue`: the dead-letter queue, usually ``dead.<name>``. `messages`: at most so many, the
        oldest first; None: all. Messages whose queue is gone or full stay; if none can go back,
        `NotFound` or `QueueFull` is raised. Raises `AccessRefused`, `BadRequest` for a queue
        without dead letters or for less than one message; `ConnectionLost` as `delete_queue` does.
        """
        moved: int = await self._context.request(frames.Redrive, queue=queue, messages=messages)
        return moved

    async def rows(self, what: str, prefix: str = "") -> AsyncIterator[dict[str, Any]]:
        """All `queues`, `exchanges`, `bindings`, `consumers` or `connections` that this client
        may see, by name."""
        offset = 0
        while True:
            page = await self._context.request(
                frames.List, again=True, what=what, prefix=prefix, offset=offset
            )
            for row in page:
                yield row
            offset += len(page)
            if len(page) < limits.MAX_LISTING:
                return

    async def status(self) -> dict[str, dict[str, Any]]:
        """The broker's counters: maps of server, engine, journal and catalog."""
        status: dict[str, dict[str, Any]] = await self._context.request(frames.Status, again=True)
        return status

    async def trace(self, message_id: str) -> dict[str, Any] | None:
        """What became of a message's batch; None when the broker doesn't know it.

        For the id of a 1.x message, a row with its ``message_id`` and the times of 1.x."""
        row: dict[str, Any] | None = None
        batch_id = ids.batch_of(message_id)
        if batch_id is not None:
            row = await self._context.request(frames.Trace, again=True, batch_id=batch_id)
        if row is None and is_message_id(message_id):
            row = await self._context.request(frames.Trace, again=True, message_id=message_id)
        return row

    async def ask(self, kind: type[frames.Request], **members: Any) -> Any:
        """Send any request of the protocol (`ciphermq.wire.cmq2.frames`), once.

        Raises the broker's refusal; `WaitTimeout`; `ConnectionLost` when the connection ends before
        the answer, so that the request may have been carried out or not.
        """
        return await self._context.request(kind, **members)
