"""Notices between the servers of a cluster: what has changed in the catalog that they share.

A notice is a message to a fanout exchange, from which each server has a queue of its own while it
is connected. What a server has missed, it reads when it is connected again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from aiormq import Channel
from aiormq.abc import DeliveredMessage
from aiormq.exceptions import ChannelAccessRefused
from pamqp.commands import Basic

from ciphermq.errors import Refused, Unavailable
from ciphermq.server.engine.rabbitmq.connections import FAILURES, ClusterConnection, end_tasks
from ciphermq.server.engine.rabbitmq.publisher import ConfirmedPublisher

EVERYTHING: Final = ""
"""Anything may have changed."""
EXCHANGES: Final = "exchanges"
"""Exchanges or bindings have changed."""
QUEUE: Final = "queue "
"""Begins the notice that the queue of this name was declared or deleted."""
GROUP: Final = "group "
"""Begins the notice that the group of this name has changed."""
RESEND: Final = "resend "
"""Begins a client's request for its 1.x message, by whichever server has it. The id follows."""

_EXCHANGE: Final = "ciphermq.changes"
_PAUSE: Final = 0.5


class ServerNotices:
    """Sends and receives notices."""

    def __init__(
        self,
        connection: ClusterConnection,
        publisher: ConfirmedPublisher,
        on_notice: Callable[[str], None],
    ) -> None:
        """`on_notice` is called with each notice of another server, and of this one."""
        self._connection = connection
        self._publisher = publisher
        self._on_notice = on_notice
        self._sending: set[asyncio.Task[None]] = set()
        self._sent = 0
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Listen, and go on listening after each lost connection.

        Raises `ClusterError`. This needs all three of RabbitMQ's permissions.
        """
        try:
            channel = await self._listen()
        except ChannelAccessRefused as error:
            raise self._connection.lacks_permission(error) from error
        self._task = asyncio.get_running_loop().create_task(self._keep(channel))

    async def _listen(self) -> Channel:
        channel = await self._connection.channel()
        await channel.exchange_declare(_EXCHANGE, exchange_type="fanout", durable=True)
        queue = (await channel.queue_declare("", exclusive=True, auto_delete=True)).queue or ""
        await channel.queue_bind(queue, _EXCHANGE)
        await channel.basic_consume(queue, self._receive, no_ack=True)
        return channel

    async def _keep(self, channel: Channel) -> None:
        while True:
            await asyncio.wait([channel.closing])
            try:
                channel = await self._listen()
            except (Unavailable, *FAILURES):
                await asyncio.sleep(_PAUSE)
            else:
                self._on_notice(EVERYTHING)

    async def _receive(self, message: DeliveredMessage) -> None:
        self._on_notice(message.body.decode(errors="replace"))

    def send(self, notice: str) -> None:
        """Tell all servers that are connected.

        This waits for nothing. RabbitMQ takes no publishes during an alarm, and queues must work
        then.
        """
        task = asyncio.get_running_loop().create_task(self._send(notice))
        self._sending.add(task)
        task.add_done_callback(self._sending.discard)

    async def _send(self, notice: str) -> None:
        self._sent += 1
        properties = Basic.Properties(message_id=f"notice.{self._sent}")
        with suppress(Refused):
            await self._publisher.publish(notice.encode(), properties, exchange=_EXCHANGE, key="")

    async def stop(self) -> None:
        """Stop listening."""
        if self._task is not None:
            await end_tasks(self._task, *self._sending)
