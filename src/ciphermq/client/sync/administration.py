"""A blocking client's requests about queues, exchanges and the broker's state."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any, TypeVar

from ciphermq.client import client as connection
from ciphermq.client.sync.loop import Loop
from ciphermq.model.topology import ExchangeType

T = TypeVar("T")


class BlockingAdministration:
    """The methods of the blocking `Client` that need nothing but its connection."""

    _loop: Loop
    _client: connection.Client

    def declare_queue(self, name: str, **properties: Any) -> None:
        """Create a queue that this client owns. Does nothing if it exists with the same properties.

        `properties` and errors are those of `ciphermq.client.client.Client.declare_queue`: sizes in
        bytes, times in milliseconds; `PreconditionFailed` when it exists with other properties.
        """
        self._loop.run(self._client.declare_queue(name, **properties))

    def update_queue(self, name: str, **properties: Any) -> None:
        """Change properties of a queue or an inbox. Its messages and receivers stay.

        Arguments and errors are those of `ciphermq.client.client.Client.update_queue`.
        """
        self._loop.run(self._client.update_queue(name, **properties))

    def queue_info(self, name: str) -> dict[str, Any]:
        """A queue's properties, counts and bindings, as `ciphermq.client.client.Client.queue_info`
        describes them. Raises `NotFound`."""
        return self._loop.run(self._client.queue_info(name))

    def declare_exchange(self, name: str, kind: ExchangeType | str = ExchangeType.DIRECT) -> None:
        """Create an exchange that this client owns. Does nothing if it exists with the same kind.

        `kind`: `direct`, `fanout` or `topic`. Raises `PreconditionFailed` when it exists with
        another; see `ciphermq.client.client.Client.declare_exchange`.
        """
        self._loop.run(self._client.declare_exchange(name, kind))

    def delete_queue(self, name: str, *, if_empty: bool = False, if_unused: bool = False) -> int:
        """Delete a queue with its messages, and return how many there were.

        `if_empty`, `if_unused`: only while it has no messages, or no receivers; otherwise
        `PreconditionFailed`. Raises `NotFound`, `AccessRefused`; `ConnectionLost` when the queue
        may be deleted or not.
        """
        return self._loop.run(
            self._client.delete_queue(name, if_empty=if_empty, if_unused=if_unused)
        )

    def delete_exchange(self, name: str, *, if_unused: bool = False) -> None:
        """Delete an exchange with its bindings. The queues and their messages stay.

        `if_unused`: only while nothing is bound to it; otherwise `PreconditionFailed`. Raises
        `NotFound`, `AccessRefused`, `BadRequest`, `ConnectionLost`.
        """
        self._loop.run(self._client.delete_exchange(name, if_unused=if_unused))

    def bind(self, exchange: str, queue: str, routing_key: str = "") -> None:
        """Have `exchange` also route to `queue` what is published with a key that matches
        `routing_key`. Does nothing if the binding exists.

        The client must own both, or be an administrator. Raises `NotFound`, `AccessRefused`,
        `BadRequest`, `ResourceLimit`.
        """
        self._loop.run(self._client.bind(exchange, queue, routing_key))

    def unbind(self, exchange: str, queue: str, routing_key: str = "") -> None:
        """The reverse of `bind`; messages in the queue stay there. Raises `NotFound` when there is
        no such binding, otherwise as `bind` does."""
        self._loop.run(self._client.unbind(exchange, queue, routing_key))

    def purge(self, queue: str) -> int:
        """Delete all waiting messages of a queue, and return how many. Receivers keep their unacked
        messages. Raises `NotFound`, `AccessRefused`; `ConnectionLost` when they may be deleted or
        not."""
        return self._loop.run(self._client.purge(queue))

    def peek(self, queue: str, batches: int = 10) -> list[dict[str, Any]]:
        """The first batches of a queue, as far as they can be seen without a key. They stay in the
        queue.

        At most `batches` of them, 1 to `limits.MAX_PEEK`, oldest first, each a dict whose members
        `ciphermq.client.client.Client.peek` explains. Raises `NotFound`, `AccessRefused`,
        `BadRequest`.
        """
        return self._loop.run(self._client.peek(queue, batches))

    def redrive(self, queue: str, messages: int | None = None) -> int:
        """Move dead letters back to the queues they came from, unchanged, and return how many.

        `queue`: the dead-letter queue, usually ``dead.<name>``. `messages`: at most so many, the
        oldest first; None: all. What can't go back stays; if nothing can, `NotFound` or `QueueFull`
        is raised. Raises `AccessRefused`, `BadRequest`; `ConnectionLost` when they may have moved
        or not.
        """
        return self._loop.run(self._client.redrive(queue, messages))

    def rows(self, what: str, prefix: str = "") -> list[dict[str, Any]]:
        """All `queues`, `exchanges`, `bindings`, `consumers` or `connections`, by name."""
        return self._loop.run(_collected(self._client.rows(what, prefix)))

    def status(self) -> dict[str, dict[str, Any]]:
        """The broker's counters."""
        return self._loop.run(self._client.status())

    def trace(self, message_id: str) -> dict[str, Any] | None:
        """What became of a message's batch; None when the broker doesn't know it."""
        return self._loop.run(self._client.trace(message_id))


async def _collected(rows: AsyncIterator[T]) -> list[T]:
    return [row async for row in rows]
