"""Calls a handler inside the Inbox's transaction, and settles a message that is not committed.

Steps that use the database block, so an async call makes them in a thread. A call returns
its `Settlement`, which the receiver's scheduler applies.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, cast

from ciphermq._common import clock
from ciphermq._common.telemetry import get_logger
from ciphermq._common.threads import in_thread
from ciphermq.client.receiving import handling, settlements
from ciphermq.client.receiving.handling import HandlerFailure
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.remote_inbox import RemoteInbox
from ciphermq.client.receiving.settlements import Disposition, Settlement
from ciphermq.client.receiving.settler import Settler
from ciphermq.errors import (
    BatchTooLarge,
    CertificateError,
    InboxError,
    OutboxFull,
    Requeue,
    UsageError,
)
from ciphermq.service.attempt_counts import FURTHER_COPY, CrashIsolation, MessageHistory
from ciphermq.service.database import ServiceDatabase, is_unavailable
from ciphermq.service.handler_message import HandlerMessage
from ciphermq.service.handlers import HandlerDefinition
from ciphermq.service.metrics import ServiceMetrics
from ciphermq.service.unawaited import requiring_await

_log = get_logger("client")


class _RollBack(Exception):
    """The message has a `wish`, so its transaction must not commit."""


class Attempts(Settler):
    """Makes and settles the calls of one handler. Threads may share it."""

    def __init__(
        self,
        handler: HandlerDefinition,
        database: ServiceDatabase,
        metrics: ServiceMetrics,
        isolation: CrashIsolation,
        on_error: Callable[[Exception], object],
    ) -> None:
        self.running: dict[Message, float] = {}
        """When each running call began, on the monotonic clock."""
        self._handler = handler
        self._database = database
        self._metrics = metrics
        self._isolation = isolation
        self._on_error = on_error

    def call(self, inbox: Any, delivered: Message) -> Settlement:
        """Handle a message with a plain function."""
        message, known = HandlerMessage(delivered), _may_have_history(delivered)
        if known and (instead := self._begin(message)) is not None:
            return instead
        try:
            with self._measured(message):
                payload = self._decode(message)
                with self._database.handling(inbox, message) as db, requiring_await(db), _no_exit():
                    _before_commit(message, self._invoke(payload, db, message))
        except Exception as error:  # noqa: BLE001 - `_end` raises what is not the message's fault
            return self._end(inbox, message, error)
        if known:
            self._forget(message)
        return settlements.ACK

    async def call_async(self, inbox: Any, delivered: Message) -> Settlement:
        """Handle a message with a coroutine function."""
        message, known = HandlerMessage(delivered), _may_have_history(delivered)
        if known and (instead := await in_thread(self._begin, message)) is not None:
            return instead
        try:
            with self._measured(message):
                payload = self._decode(message)
                async with self._database.handling_async(inbox, message) as db:
                    with requiring_await(db), _no_exit(), _failing_if_cancelled():
                        _before_commit(message, await self._invoke(payload, db, message))
        except Exception as error:  # noqa: BLE001 - `_end` raises what is not the message's fault
            return await in_thread(self._end, inbox, message, error)
        if known:
            await in_thread(self._forget, message)
        return settlements.ACK

    def key_of(self, key: Callable[[Any], Hashable], message: Message) -> Hashable:
        """The message's key. Without one, its call fails in the same way, and is counted."""
        try:
            hash(found := key(self._handler.decode(message)))
        except Exception:  # noqa: BLE001 - the receiver would log it, and it may quote the payload
            return object()
        return found

    def returned(self, message: Message, result: object) -> Settlement:
        """`result` is that of `call` or `call_async`."""
        return cast("Settlement", result)

    def timed_out(self, message: Message) -> Settlement:
        """Requeue the message of an overdue call. This runs in the event loop, which can't wait for
        the database, so only the next delivery can reject the message."""
        self._on_error(TimeoutError(f"handler `{self._handler.name}` has timed out"))
        self._metrics.count("failed_attempts", self._handler.queue)
        return settlements.release()

    def _decode(self, message: HandlerMessage) -> Any:
        if len(message.payload) > self._handler.max_size:
            message.reject(BatchTooLarge.code)
            raise _RollBack
        try:
            return self._handler.decode(message)
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            self._on_error(error)
        message.reject("invalid-payload")
        raise _RollBack

    def _invoke(self, payload: object, db: object, message: Message) -> Any:
        handler = self._handler
        if handler.key is not None:
            hash(handler.key(payload))  # raises what `key_of` has hidden
        if handler.takes_message:
            return handler.function(payload, db, message)
        return handler.function(payload, db)

    @contextmanager
    def _measured(self, message: Message) -> Iterator[None]:
        began = self.running[message] = clock.source.monotonic()
        try:
            yield
        finally:
            self._metrics.add_duration(clock.source.monotonic() - began)
            del self.running[message]
        self._metrics.count("handled_messages", self._handler.queue)

    # --- steps that block -----------------------------------------------------------------------

    def _begin(self, message: Message) -> Settlement | None:
        """Record the call, or return what to do instead of it."""
        history, database = self._history(message), self._database
        with _pausing_in_outages():
            # A broker that has lost its data gets a whole backlog again, which needs no writes.
            if not (message.redelivered or database.update_history(history.exists())):
                return None
            instead = database.update_history(history.begin(self._handler.timeout, self._isolation))
        return None if instead is None else self._noted(message, instead)

    def _end(self, inbox: object, message: HandlerMessage, error: Exception) -> Settlement:
        """Record a call that has raised `error`, and return what to do."""
        if message.settling.timed_out & message.bits:
            raise error
        failure = HandlerFailure.MESSAGE if message.wish else _diagnose(inbox, error, message)
        if failure is HandlerFailure.ALREADY_DONE:
            self._forget(message)
            raise error
        history = self._history(message)
        if failure is not HandlerFailure.MESSAGE:
            if _may_have_history(message):
                with suppress(InboxError):  # the next call that ends corrects the count
                    self._database.update_history(history.end(settlements.release()))
            if failure is HandlerFailure.OUTAGE:
                raise Requeue(str(error).partition("\n")[0]) from error
            raise error
        if not isinstance(error, _RollBack):
            self._on_error(error)
            _log.warning("a handler failed", **self._names(message), exc_info=error)
        if (wish := message.wish or settlements.nack()).action is Disposition.NACK:
            self._metrics.count("failed_attempts", self._handler.queue)
        with _pausing_in_outages():
            return self._noted(message, self._database.update_history(history.end(wish)))

    def _forget(self, message: Message) -> None:
        with suppress(InboxError):  # the row is pruned later
            self._database.update_history(self._history(message).forget())

    def _history(self, message: Message) -> MessageHistory:
        return MessageHistory(self._handler.queue, message)

    def _noted(self, message: Message, settlement: Settlement) -> Settlement:
        if settlement is FURTHER_COPY:
            _log.warning(
                "a copy of a rejected message is a dead letter too", **self._names(message)
            )
        elif settlement.action is Disposition.REJECT:
            reason = self._metrics.count_rejection(self._handler.queue, settlement.reason)
            _log.error("a message is rejected", **self._names(message), reason=reason)
        return settlement

    def _names(self, message: Message) -> dict[str, Any]:
        names = handling.names_of(message)
        return {"handler": self._handler.name, "sender": message.sender, **names}


def _may_have_history(message: Message) -> bool:
    carrier = message.origin.carrier
    return message.redelivered or (carrier is not None and carrier.again)


def _before_commit(message: HandlerMessage, result: object) -> None:
    handling.check_result(result)
    if message.wish is not None:
        raise _RollBack


@contextmanager
def _no_exit() -> Iterator[None]:
    """A library that exits on bad input would let one message end the service, with status 0."""
    try:
        yield
    except SystemExit as error:
        raise UsageError("the handler called `sys.exit`: to end a service, call `stop`") from error


@contextmanager
def _failing_if_cancelled() -> Iterator[None]:
    """Count it as a failure if only something that the handler awaits is cancelled."""
    try:
        yield
    except asyncio.CancelledError as error:
        if (task := asyncio.current_task()) is None or task.cancelling():
            raise
        raise RuntimeError("the handler awaited something that was cancelled") from error


@contextmanager
def _pausing_in_outages() -> Iterator[None]:
    try:
        yield
    except InboxError as error:
        if is_unavailable(error):
            raise Requeue(str(error)) from error
        raise


def _diagnose(inbox: object, error: Exception, message: Message) -> HandlerFailure:
    """What a call's error means. This may ask the database."""
    if isinstance(error, OutboxFull | CertificateError):  # `send` can't work now
        return HandlerFailure.OUTAGE
    if (failure := handling.failure_of(error)) <= HandlerFailure.OUTAGE:
        return failure
    if isinstance(inbox, RemoteInbox):
        return handling.ask_database(inbox, error, message)
    return HandlerFailure.OUTAGE if is_unavailable(error) else failure
