"""The public interface of `InlineBroker`, which lets tests run services without a real broker."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Self

from ciphermq.errors import UsageError

# With our pytest plug-in enabled, every test run imports this module. To keep that import quick,
# the other modules are imported only when an `InlineBroker` is used.
if TYPE_CHECKING:
    from ciphermq._common.quantities import Seconds
    from ciphermq.service.service import Service
    from ciphermq.testing.inline.sent import SentMessage
    from ciphermq.testing.inline.services import InlineServices


class InlineBroker:
    """Records what services send, and calls their handlers when the test asks for that.

    Inside its `with` block, no `Service` of the process needs a broker or an identity, and
    `Service.lifespan` only calls the `on_start` functions. A nested `InlineBroker` starts without
    messages. A service that is already running on a real broker keeps using that broker.

    Handlers run in the test's thread or task. They see the test's `threading.local` objects, but
    none of its context variables. A message's state is `waiting` until the message has ended. If
    requests share the test's session, a later request commits what an earlier one has left
    uncommitted.

    Attributes:
        groups: Maps a group's name to its members. If a handler names a group in `senders`, the
            test must add that group here.

    Raises:
        UsageError: On entering the block while it is open.
    """

    def __init__(self) -> None:
        self.groups: dict[str, Collection[str]] = {}
        self._services: InlineServices | None = None

    def start(self) -> Self:
        """Open the broker without a `with` block.

        Call this at the top of a test module to cover all of the module's tests.

        Returns:
            The broker.

        Raises:
            UsageError: The broker is open already.
        """
        from ciphermq.testing.inline.services import InlineServices

        if self._services is not None:
            raise UsageError("this InlineBroker is open already: make another")
        self._services = InlineServices()
        return self

    def stop(self) -> None:
        """Close the broker, as the end of its `with` block does, and drop all messages.

        Services then send as they did before `start`.
        """
        if (services := self._services) is not None:
            self._services = None
            services.close()

    def use(self, service: Service, *, database: object) -> None:
        """Give a service's handlers and `Service.transaction` another database.

        Args:
            service: The service.
            database: Any `database` that `Service` accepts, or SQLAlchemy on aiosqlite. It may also
                be the SQLAlchemy, Django, psycopg or asyncpg connection on which the test has its
                own transaction open. The service then uses savepoints in that transaction.

        Raises:
            UsageError: An argument is invalid.
        """
        self._opened.of(service).use(database)

    def sent(self, service: Service) -> list[SentMessage]:
        """List what a service has sent, whether or not the messages have been handled.

        Args:
            service: The sender.

        Returns:
            Its committed messages, oldest first.
        """
        return self._opened.sent(service)

    def run_until_idle(
        self, *services: Service, advance: Seconds = 0, allow_errors: bool = False
    ) -> None:
        """Call these services' handlers from the test, until no message for them is due.

        If a handler raises, its transaction is rolled back, and this method raises the exception. A
        message that has failed or was requeued is delivered again by the next call of this method.
        If the handler has a `backoff`, a failed message is due only after that pause.

        Args:
            *services: The receivers.
            advance: How far to move the broker's clock meanwhile, so that delayed messages become
                due. The application's clock stays as it is. So a message that is sent afterwards
                with `at` waits for the whole time from today until then.
            allow_errors: Whether to go on after a failure or a rejection.

        Raises:
            AssertionError: A message was rejected or nacked, has no handler, or is not committed.
            UsageError: No service is named, or a handler is async and an event loop is running.
        """
        from ciphermq.testing.inline.dispatch import InlineDispatcher
        from ciphermq.testing.inline.services import finish

        dispatcher = InlineDispatcher(self._opened, services, self.groups, blocks=True)
        finish(dispatcher.run(advance, allow_errors))

    async def run_until_idle_async(
        self, *services: Service, advance: Seconds = 0, allow_errors: bool = False
    ) -> None:
        """Do what `run_until_idle` does, in an async test's task.

        Args:
            *services: The receivers.
            advance: How far to move the broker's clock meanwhile, so that delayed messages become
                due. The application's clock stays as it is. So a message that is sent afterwards
                with `at` waits for the whole time from today until then.
            allow_errors: Whether to go on after a failure or a rejection.

        Raises:
            AssertionError: A message was rejected or nacked, has no handler, or is not committed.
            UsageError: No service is named.

        Cancellation:
            Cancelling the call rolls back the running handler's transaction.
        """
        from ciphermq.testing.inline.dispatch import InlineDispatcher

        await InlineDispatcher(self._opened, services, self.groups).run(advance, allow_errors)

    def deliver(
        self,
        service: Service,
        payload: object,
        *,
        sender: str,
        topic: str | None = None,
        queue: str | None = None,
        routing_key: str | None = None,
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
    ) -> None:
        """Call one handler with a new message.

        If the handler fails, its transaction is rolled back and its exception is raised.

        Args:
            service: The receiver.
            payload: What `Service.send` takes. It is encoded, and decoded for the handler.
            sender: The client that the message is from.
            topic: The handler's topic, instead of `queue`.
            queue: The handler's queue or group. The default is the queue of the service's only
                handler, or else the service's inbox queue.
            routing_key: Makes the message come through the handler's exchange, with this key.
            headers: Application headers.
            content_type: The payload's media type.

        Raises:
            AssertionError: The message was rejected or nacked.
            UsageError: An argument is invalid, or the handler is async and an event loop is
                running.
        """
        from ciphermq.testing.inline.dispatch import InlineDispatcher
        from ciphermq.testing.inline.services import finish

        dispatcher = InlineDispatcher(self._opened, [service], self.groups, blocks=True)
        finish(
            dispatcher.deliver(payload, sender, topic, queue, routing_key, headers, content_type)
        )

    async def deliver_async(
        self,
        service: Service,
        payload: object,
        *,
        sender: str,
        topic: str | None = None,
        queue: str | None = None,
        routing_key: str | None = None,
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
    ) -> None:
        """Do what `deliver` does, in an async test's task.

        Args:
            service: The receiver.
            payload: What `Service.send` takes. It is encoded, and decoded for the handler.
            sender: The client that the message is from.
            topic: The handler's topic, instead of `queue`.
            queue: The handler's queue or group. The default is the queue of the service's only
                handler, or else the service's inbox queue.
            routing_key: Makes the message come through the handler's exchange, with this key.
            headers: Application headers.
            content_type: The payload's media type.

        Raises:
            AssertionError: The message was rejected or nacked.
            UsageError: An argument is invalid.

        Cancellation:
            Cancelling the call rolls back the handler's transaction.
        """
        from ciphermq.testing.inline.dispatch import InlineDispatcher

        dispatcher = InlineDispatcher(self._opened, [service], self.groups)
        await dispatcher.deliver(payload, sender, topic, queue, routing_key, headers, content_type)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def _opened(self) -> InlineServices:
        if self._services is None:
            raise UsageError("an InlineBroker works only inside its `with` block, or after `start`")
        return self._services
