"""Links one Kombu connection to the CipherMQ client that the process's connections share.

The client's thread refers to the link, but the link refers to none of Kombu's objects. So a Kombu
connection that the program has dropped can be garbage-collected, and its finaliser then closes the
link.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from kombu.exceptions import OperationalError

from ciphermq._common import limits
from ciphermq._common.task_set import TaskSet
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving.messages import Message
from ciphermq.errors import UsageError, WaitTimeout
from ciphermq.kombu import celery_hooks, forks, shared
from ciphermq.kombu.admission import AdmittedMessage, MessageAdmission
from ciphermq.kombu.connection import ConnectionSettings
from ciphermq.kombu.consumer import Answer, QueueConsumer
from ciphermq.kombu.prefetch import ChannelPrefetch
from ciphermq.kombu.senders import SenderPool
from ciphermq.kombu.topology import KombuTopology
from ciphermq.kombu.wakeup import Wakeup

_log = get_logger("client.kombu")


class BrokerLink:
    """Links one Kombu connection to the client that the process's connections share.

    The link owns that connection's consumers, declared queues and pending sends. Its coroutines run
    in the client's thread.
    """

    def __init__(self, settings: ConnectionSettings, connect_timeout: float | None) -> None:
        """Join a shared client, connecting if needed. Raises the errors of `ciphermq.connect`."""
        self.settings = settings
        self.wakeup = Wakeup()
        """Set when something has arrived for the application."""
        self.on_loss: Callable[[], None] = lambda: None
        """Called in the client's thread when unsettled messages are lost with their connection."""
        self._closed = False
        self._consumers: list[QueueConsumer] = []
        """The active consumers, and the cancelled ones that still have unsettled messages."""
        self._fetched: set[Message] = set()
        self._events = TaskSet()
        self._event_failure: str | None = None
        """Why the last Celery event or broadcast could not be sent, or None if it was sent."""
        try:
            self._shared = shared.join(self, settings, connect_timeout or limits.CONNECT_TIMEOUT)
        except WaitTimeout as error:
            raise OperationalError(str(error)) from error
        except UsageError:
            # Celery names its result queue before it connects. If uWSGI's master has refused the
            # connection, the workers must not inherit that name.
            for app in filter(celery_hooks.uses_ciphermq, celery_hooks.active_apps()):
                forks.separate_results(app)
            raise
        self._loop = self._shared.loop
        self.client = self._shared.client
        self.topology = KombuTopology(self.client, settings.prefix, self._shared.keep_alive)
        self.senders = SenderPool(self.client, settings.to or (self.client.name,))

    @property
    def load(self) -> int:
        """The number of active consumers, or 1 if there has been none yet but one may start."""
        return sum(not each.cancelled for each in self._consumers) if self._consumers else 1

    # --- from the application's threads ---------------------------------------------------------

    @property
    def usable(self) -> bool:
        """Whether the link is open and belongs to this process, not to the parent of a fork."""
        return not self._closed and not self._loop.over

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Do `work` in the client's thread, and return its result.

        A `WaitTimeout` is raised as Kombu's `OperationalError`, which Celery applications expect.
        Kombu doesn't retry a publish after that error. A retry could create a duplicate, because
        the broker may have stored the message despite the timeout.
        """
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
        with suppress(UsageError):  # raised if another thread has just closed the client
            # The garbage collector may call this method in the client's own thread. That thread
            # can't wait for itself, so there the cancellation is only started.
            if self._loop.inside:
                self._loop.start(consumer.cancel())
            else:
                self.run(consumer.cancel())

    def close(self) -> None:
        """Wait for pending sends, requeue unsettled messages, and stop using the shared client."""
        if (leaving := self.close_soon()) is not None and not self._loop.inside:
            with suppress(concurrent.futures.CancelledError):  # the process is ending
                if leaving.result():
                    self._loop.join()

    def close_soon(self) -> concurrent.futures.Future[bool] | None:
        """Begin closing the link, without waiting for the end.

        The garbage collector may call this in any thread.
        """
        usable, self._closed = self.usable, True
        self.wakeup.close()
        if usable:
            with suppress(UsageError):  # the process is ending
                return self._loop.start(self._shared.leave(self))
        return None

    # --- events -----------------------------------------------------------------------------------

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Start `work`, which sends a Celery event or broadcast command, without waiting for it.

        A repeated error is logged only once, because a worker sends an event every two seconds.
        """
        self._loop.call(self._start_event, work)

    def _start_event(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._events.start(work)
        task.add_done_callback(self._event_ended)

    def _event_ended(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        error = task.exception()
        reason = None if error is None else str(error)
        if reason is not None and reason != self._event_failure:
            _log.warning("Celery events and broadcast commands can't be sent", reason=reason)
        self._event_failure = reason

    # --- receiving --------------------------------------------------------------------------------

    async def consume(
        self, queue: str, prefetch: ChannelPrefetch, *, no_ack: bool
    ) -> QueueConsumer | None:
        """Start a consumer of `queue`, or return None if the queue doesn't exist.

        The consumer sets `wakeup` whenever a message arrives.
        """
        name = await self.topology.find(queue)
        if name is None:
            return None
        # Ask the broker for one more message whenever one is settled. If we asked in larger steps,
        # a worker process that has finished its task would stay idle until other tasks had ended
        # too. Result queues are the exception: a result occupies no worker process, and a request
        # after each result would wake the broker needlessly.
        step = limits.DEFAULT_PREFETCH if no_ack and celery_hooks.is_results(queue) else 1
        consumer = QueueConsumer(
            self.client,
            name,
            self._admission(queue),
            prefetch,
            self.wakeup,
            credit_step=step,
            has_rivals=not (celery_hooks.is_results(queue) or celery_hooks.is_control(queue)),
            on_loss=self._note_loss,
        )
        self._consumers = [each for each in self._consumers if not each.ended] + [consumer]
        return consumer

    def _note_loss(self) -> None:
        self.on_loss()
        self.wakeup.set()

    async def fetch(self, queue: str) -> AdmittedMessage | None:
        """Return the oldest accepted message of a queue, or None if there is none.

        The caller settles the message with `settle_fetched`.
        """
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
        # Celery fetches a message with a task's state only to read it, and then requeues it. A nack
        # would count as a failed delivery attempt, and the retry delay would make this state arrive
        # after a newer one. So requeue the message with `release`, which counts no attempt.
        (Message.release if answer is Message.nack else answer)(message)
        self.wakeup.set()  # the message no longer counts towards its channel's prefetch limit

    def _admission(self, queue: str) -> MessageAdmission:
        return MessageAdmission(self.settings, self.client.name, self.topology.routes, queue)

    async def finish(self) -> None:
        """Wait for the events being sent, requeue unsettled messages, and release the queues."""
        if self._events:
            await asyncio.wait(self._events, timeout=limits.CLOSE_TIMEOUT)
        for message in list(self._fetched):
            self.settle_fetched(message, Message.release)
        for consumer in self._consumers:
            await consumer.close()
        await self.topology.close()
