"""One Kombu connection's use of its client: its consumers, its queues, and what it is sending.

The client's thread refers to the link, and the link refers to nothing of Kombu's. So the garbage
collector can take a Kombu connection that a program has dropped, which then closes its link.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

from kombu.exceptions import OperationalError

from ciphermq._common import limits
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving.messages import Message
from ciphermq.errors import UsageError, WaitTimeout
from ciphermq.kombu import celery_hooks, shared
from ciphermq.kombu.admission import AdmittedMessage, MessageAdmission
from ciphermq.kombu.connection import ConnectionSettings
from ciphermq.kombu.consumer import Answer, QueueConsumer
from ciphermq.kombu.prefetch import ChannelPrefetch
from ciphermq.kombu.senders import SenderPool
from ciphermq.kombu.topology import KombuTopology
from ciphermq.kombu.wakeup import Wakeup

T = TypeVar("T")

_log = get_logger("client.kombu")


class BrokerLink:
    """A member of a `shared.SharedClient`. Its coroutines run in the client's thread."""

    def __init__(self, settings: ConnectionSettings, connect_timeout: float | None) -> None:
        """Connect. Raises what `ciphermq.connect` does."""
        self.settings = settings
        self.wakeup = Wakeup()
        """Set when something has arrived for the application."""
        self._closed = False
        self._consumers: list[QueueConsumer] = []
        """Also the cancelled ones that have unsettled messages."""
        self._fetched: set[Message] = set()
        self._events: set[asyncio.Task[None]] = set()
        self._event_failure: str | None = None
        """Why the last event was not sent; None if it was."""
        try:
            self._shared = shared.join(self, settings, connect_timeout or limits.CONNECT_TIMEOUT)
        except WaitTimeout as error:
            raise OperationalError(str(error)) from error
        self._loop = self._shared.loop
        self.client = self._shared.client
        self.topology = KombuTopology(self.client, settings.prefix, self._shared.keep_alive)
        self.senders = SenderPool(self.client, settings.to or (self.client.name,))

    @property
    def load(self) -> int:
        """The consumers that it has; before the first, the one that it is expected to start."""
        return sum(not each.cancelled for each in self._consumers) if self._consumers else 1

    # --- from the application's threads ---------------------------------------------------------

    @property
    def usable(self) -> bool:
        """Whether it can still work: it is open, and in its own process."""
        return not self._closed and not self._loop.over

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Do `work` in the client's thread, and return its result.

        A `WaitTimeout` becomes the error that Celery applications know. Kombu doesn't
        publish again after it, since the message may be stored."""
        if self._closed:
            work.close()
            raise UsageError("this connection is closed")
        try:
            return self._loop.run(work)
        except WaitTimeout as error:
            raise OperationalError(str(error)) from error

    def call(self, function: Callable[..., object], *args: object) -> None:
        """Call `function` in the client's thread soon."""
        self._loop.call(function, *args)

    def cancel(self, consumer: QueueConsumer) -> None:
        """Cancel a consumer that `consume` started."""
        if not self.usable:
            return
        with suppress(UsageError):  # another thread has just closed it
            if self._loop.inside:  # called by a finaliser
                self._loop.start(consumer.cancel())
            else:
                self.run(consumer.cancel())

    def close(self) -> None:
        """Wait for what is being sent, requeue unsettled messages, and leave the client."""
        if (leaving := self.close_soon()) is not None and not self._loop.inside:
            with suppress(concurrent.futures.CancelledError):  # the process is ending
                if leaving.result():
                    self._loop.join()

    def close_soon(self) -> concurrent.futures.Future[bool] | None:
        """Begin to `close`. The garbage collector may call this, in any thread."""
        usable, self._closed = self.usable, True
        self.wakeup.close()
        if usable:
            with suppress(UsageError):  # the process is ending
                return self._loop.start(self._shared.leave(self))
        return None

    # --- events -----------------------------------------------------------------------------------

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Send an event or a command to all workers by `work`, without waiting for it.

        An error is logged once, since a worker has an event every two seconds."""
        self._loop.call(self._start_event, work)

    def _start_event(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._events.add(task)
        task.add_done_callback(self._event_ended)

    def _event_ended(self, task: asyncio.Task[None]) -> None:
        self._events.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        reason = None if error is None else str(error)
        if reason is not None and reason != self._event_failure:
            _log.warning("events, and commands to all workers, are not sent", reason=reason)
        self._event_failure = reason

    # --- receiving --------------------------------------------------------------------------------

    async def consume(
        self, queue: str, prefetch: ChannelPrefetch, *, no_ack: bool
    ) -> QueueConsumer | None:
        """A consumer that sets `wakeup` when a message is ready; None if there is no such queue."""
        name = await self.topology.find(queue)
        if name is None:
            return None
        # With larger steps than one, a free process of a worker would wait until other tasks have
        # ended too. Results need no process, and a frame of credit for each would wake the broker.
        step = limits.DEFAULT_PREFETCH if no_ack and celery_hooks.is_results(queue) else 1
        consumer = QueueConsumer(
            self.client, name, self._admission(queue), prefetch, self.wakeup, credit_step=step
        )
        self._consumers = [each for each in self._consumers if not each.ended] + [consumer]
        return consumer

    async def fetch(self, queue: str) -> AdmittedMessage | None:
        """The oldest accepted message of a queue, for `settle_fetched`; None if none waits."""
        name = await self.topology.find(queue)
        if name is None:
            return None
        admission, counters = self._admission(queue), self.client.source(name)
        while True:
            refused = counters.refused
            messages = await self.client.fetch(name, 1, **admission.fetch_options)
            if not messages and counters.refused == refused:
                return None
            for place, message in enumerate(messages):
                if (accepted := admission.accept(message)) is not None:
                    for rest in messages[place + 1 :]:
                        rest.release()
                    self._fetched.add(message)
                    return accepted

    def settle_fetched(self, message: Message, answer: Answer) -> None:
        """Settle a message from `fetch`."""
        self._fetched.discard(message)
        # Celery looks at a task's state and requeues it. That is no failed delivery attempt, and a
        # back-off would deliver this state after a newer one.
        (Message.release if answer is Message.nack else answer)(message)
        self.wakeup.set()  # it counted towards its channel's prefetch limit

    def _admission(self, queue: str) -> MessageAdmission:
        return MessageAdmission(self.settings, self.client.name, self.topology.routes, queue)

    async def finish(self) -> None:
        """See `shared.Member.finish`."""
        if self._events:
            await asyncio.wait(self._events, timeout=limits.CLOSE_TIMEOUT)
        for message in list(self._fetched):
            self.settle_fetched(message, Message.release)
        for consumer in self._consumers:
            await consumer.close()
        await self.topology.close()
