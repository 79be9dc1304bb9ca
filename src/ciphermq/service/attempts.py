"""Calls a handler inside the Inbox's transaction, and rejects a message after its last attempt.

A dead letter that the broker makes has no receipt, so its sender would send it again forever. The
service must therefore reject first. But the broker tells only the number of deliveries, which also
rises with every outage. So a failed message is released, and its failures are counted here.

A timeout is the exception: a hung handler ends the process, and this count with it. The receiver
nacks such a message, unless the number of deliveries says that this may be the last attempt.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from ciphermq._common import clock, limits
from ciphermq._common.telemetry import get_logger
from ciphermq._common.threads import in_thread
from ciphermq.client.receiving import handling
from ciphermq.client.receiving.handling import HandlerFailure
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.remote import RemoteInbox
from ciphermq.errors import CertificateError, OutboxFull, Requeue
from ciphermq.service.copies import FailingCopies, batch_of
from ciphermq.service.database import ServiceDatabase, is_unavailable
from ciphermq.service.handlers import HandlerDefinition
from ciphermq.service.metrics import ServiceMetrics

SERVICE_FAILING: Final = 100_000  # limit
"""Messages of one queue whose failures a service counts. Beyond that, the oldest count is lost."""

_log = get_logger("client")


class _Settled(Exception):
    """The message was rejected or requeued, so its transaction must not commit."""


class Attempts:
    """The calls of one handler. Threads may share it."""

    def __init__(
        self,
        handler: HandlerDefinition,
        database: ServiceDatabase,
        metrics: ServiceMetrics,
        on_error: Callable[[Exception], object],
    ) -> None:
        self.running: dict[Message, float] = {}
        """When each running call began, on the monotonic clock."""
        self._handler = handler
        self._database = database
        self._metrics = metrics
        self._on_error = on_error
        self._lock = threading.Lock()
        self._failures: dict[tuple[str | None, str, bytes], int] = {}
        between_attempts = limits.NACK_BACKOFF_MAX + handler.timeout
        self._copies = FailingCopies(2 * between_attempts, SERVICE_FAILING)

    def call(self, inbox: Any, message: Message) -> None:
        """Handle a message with a plain function."""
        if self._copies.drop_if_later(message):
            return
        try:
            with self._measured(message):
                payload = self._decode(message)
                with self._database.handling(inbox, message) as db:
                    self._before_commit(message, self._invoke(payload, db, message))
        except _Settled:
            pass
        except Exception as error:  # noqa: BLE001 - `_failed` raises what is not the message's
            self._failed(message, error, _diagnose(inbox, error, message))

    async def call_async(self, inbox: Any, message: Message) -> None:
        """Handle a message with a coroutine function."""
        if self._copies.drop_if_later(message):
            return
        try:
            with self._measured(message):
                payload = self._decode(message)
                async with self._database.handling_async(inbox, message) as db:
                    self._before_commit(message, await self._invoke(payload, db, message))
        except _Settled:
            pass
        except Exception as error:  # noqa: BLE001 - `_failed` raises what is not the message's
            self._failed(message, error, await in_thread(_diagnose, inbox, error, message))

    def key_of(self, key: Callable[[Any], Hashable], message: Message) -> Hashable:
        """The message's key. Without one, its call fails in the same way, and is counted."""
        try:
            hash(found := key(self._handler.decode(message)))
        except Exception:  # noqa: BLE001 - the receiver would log it, and it may quote the payload
            return object()
        return found

    def timed_out(self, message: Message) -> bool:
        """A call has outlasted its timeout. Returns whether to reject its message."""
        self._on_error(TimeoutError(f"handler `{self._handler.name}` has timed out"))
        failures = self._count_failure(message)
        if is_last := max(failures, message.redeliveries + 1) >= _max_tries(message):
            self._note_rejection(message, "timeout")
        return is_last

    def _decode(self, message: Message) -> Any:
        try:
            return self._handler.decode(message)
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            self._on_error(error)
        self._note_rejection(message, "invalid-payload")
        message.reject("invalid-payload")
        raise _Settled

    def _invoke(self, payload: object, db: object, message: Message) -> Any:
        handler = self._handler
        if handler.key is not None:
            hash(handler.key(payload))  # raises what `key_of` has hidden
        if handler.takes_message:
            return handler.function(payload, db, message)
        return handler.function(payload, db)

    @staticmethod
    def _before_commit(message: Message, result: object) -> None:
        handling.check_result(result)
        if message.settling.nacked & message.bits:
            raise _Settled

    @contextmanager
    def _measured(self, message: Message) -> Iterator[None]:
        began = self.running[message] = clock.source.monotonic()
        try:
            yield
        finally:
            self._metrics.add_duration(clock.source.monotonic() - began)
            del self.running[message]
        self._metrics.count("handled_messages", self._handler.queue)
        if self._failures:
            self._forget(message)

    def _failed(self, message: Message, error: Exception, failure: HandlerFailure) -> None:
        if failure is HandlerFailure.OUTAGE:
            raise Requeue(str(error).partition("\n")[0]) from error
        if failure is not HandlerFailure.MESSAGE or message.settled:
            raise error
        self._on_error(error)
        attempt = self._count_failure(message)
        _log.warning("a handler failed", **self._names(message), attempt=attempt, exc_info=error)
        if attempt >= _max_tries(message):
            self._note_rejection(message, "tries")
            message.reject("tries")
        else:
            delay = limits.NACK_BACKOFF_INITIAL * 2 ** min(attempt - 1, 30)
            message.release(min(delay, limits.NACK_BACKOFF_MAX))

    def _count_failure(self, message: Message) -> int:
        self._metrics.count("failed_attempts", self._handler.queue)
        self._copies.failed(message)
        key = message.sender, message.id, batch_of(message)
        with self._lock:
            count = self._failures[key] = self._failures.pop(key, 0) + 1
            if len(self._failures) > SERVICE_FAILING:
                del self._failures[next(iter(self._failures))]
        return count

    def _forget(self, message: Message) -> None:
        with self._lock:
            self._failures.pop((message.sender, message.id, batch_of(message)), None)

    def _note_rejection(self, message: Message, reason: str) -> None:
        self._forget(message)  # after a redrive it has all its attempts again
        self._copies.failed(message, rejected=True)
        self._metrics.count("rejected_messages", self._handler.queue, reason)
        _log.error("a message is rejected", **self._names(message), reason=reason)

    def _names(self, message: Message) -> dict[str, Any]:
        names = handling.names_of(message)
        return {"handler": self._handler.name, "sender": message.sender, **names}


def _max_tries(message: Message) -> int:
    return message.origin.max_tries or limits.MAX_TRIES


def _diagnose(inbox: object, error: Exception, message: Message) -> HandlerFailure:
    """What a call's error means. This may ask the database."""
    if isinstance(error, OutboxFull | CertificateError):  # `send` can't work now
        return HandlerFailure.OUTAGE
    if (failure := handling.failure_of(error)) <= HandlerFailure.OUTAGE:
        return failure
    if isinstance(inbox, RemoteInbox):
        return handling.ask_database(inbox, error, message)
    return HandlerFailure.OUTAGE if is_unavailable(error) else failure
