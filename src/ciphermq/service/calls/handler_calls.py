"""Calls a handler inside the Inbox's transaction, and settles a message that is not committed.

Steps that use the database block, so an async call makes them in a thread. A call returns
its `Settlement`, which the receiver's scheduler applies.
"""

from __future__ import annotations

import asyncio
import math
import sys
import threading
from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from ciphermq._common import clock, debugger, limits
from ciphermq._common.telemetry import get_logger
from ciphermq._common.threads import in_thread
from ciphermq.client import tracing
from ciphermq.client.receiving import settlements
from ciphermq.client.receiving.calls import handling
from ciphermq.client.receiving.calls.call_groups import CallGroup
from ciphermq.client.receiving.calls.handling import HandlerFailure
from ciphermq.client.receiving.calls.settler import Settler
from ciphermq.client.receiving.inbox_base import InboxBase, refusal
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.remote_inbox import RemoteInbox
from ciphermq.client.receiving.settlements import Disposition, Settlement
from ciphermq.errors import (
    AlreadyDone,
    BatchTooLarge,
    BatchTooOld,
    CertificateError,
    DuplicateConflict,
    InboxError,
    OutboxFull,
    Requeue,
    UsageError,
)
from ciphermq.service.attempt_counts import FURTHER_COPY, CrashIsolation, MessageHistory
from ciphermq.service.call_slots import NoConnection
from ciphermq.service.calls.handler_message import HandlerMessage
from ciphermq.service.calls.queue_limit import QueueLimit
from ciphermq.service.database import ServiceDatabase, is_unavailable
from ciphermq.service.handlers import HandlerDefinition, ReturnsCoroutine, check_not_coroutine
from ciphermq.service.metrics import ServiceMetrics
from ciphermq.service.typed.decoding import describe_invalid
from ciphermq.service.unawaited import requiring_await

_RESUMING: Final = 2.0
"""Seconds after a pause in which its message is delivered again, unless another replica has it."""

_NO_SPAN: Final = nullcontext()

_log = get_logger("client")


class CallSource(NamedTuple):
    """What the calls of one receiver share."""

    inbox: InboxBase
    max_tries: QueueLimit


class RollBack(Exception):
    """The message has a `requested_settlement`, so its transaction must not commit."""


class HandlerCaller(Settler):
    """Makes and settles the calls of one handler. Threads may share it."""

    shares_backlog = True

    def __init__(
        self,
        handler: HandlerDefinition,
        database: ServiceDatabase,
        metrics: ServiceMetrics,
        isolation: CrashIsolation,
        on_error: Callable[[Exception, Message], object],
    ) -> None:
        super().__init__()
        self.group_size = handler.batch
        self.running: dict[Message | CallGroup, float] = {}
        """When each running call began, on the monotonic clock."""
        self.on_coroutine: Callable[[], None] = lambda: None
        """Is told, in the call's thread, that the handler needs `call_async`."""
        self._handler = handler
        self._database = database
        self._metrics = metrics
        self._isolation = isolation
        self._on_error = on_error
        self._calls: set[Message] = set()
        """Those in `running`, and those that use the database before or after that."""
        self._threads: dict[tuple[object, int], int] = {}
        """The thread of each plain call, by its delivery."""
        self.database_failed = False
        """Whether a call has met the database's outage, and no transaction has begun since."""
        self._paused_until = -math.inf

    @property
    def waits_for_database(self) -> bool:
        """Whether the calls are paused for an outage of the database, or are trying it again."""
        is_paused = clock.source.monotonic() < self._paused_until + _RESUMING
        return self.database_failed and (is_paused or bool(self._calls))

    def call(self, source: CallSource, delivered: Message) -> Settlement:
        """Handle a message with a plain function."""
        message, known = HandlerMessage(delivered, is_async=False), _may_have_history(delivered)
        with self._calling(message, is_async=False):
            if known and (instead := self._begin(source, message)) is not None:
                return instead
            try:
                with (
                    self._measured(message),
                    self._database.handler_transaction(source.inbox, message) as db,
                ):
                    self._handle(self._decode(message), db, message)
            except ReturnsCoroutine:
                self.on_coroutine()
                self._end_uncounted(message)
                raise Requeue("the handler returns a coroutine, so it is async") from None
            except Exception as error:  # noqa: BLE001 - `_end` raises the service's own faults
                outcome = self._end(source, message, error)
            else:
                outcome = settlements.ACK
                if known:
                    self._forget(message)
        message.send_replies(outcome)
        return outcome

    async def call_async(self, source: CallSource, delivered: Message) -> Settlement:
        """Handle a message with a coroutine function."""
        message, known = HandlerMessage(delivered, is_async=True), _may_have_history(delivered)
        with self._calling(message, is_async=True):
            if known and (instead := await in_thread(self._begin, source, message)) is not None:
                return instead
            try:
                with self._measured(message):
                    async with self._database.handler_transaction_async(
                        source.inbox, message
                    ) as db:
                        await self._handle_async(self._decode(message), db, message)
            except Exception as error:  # noqa: BLE001 - `_end` raises the service's own faults
                outcome = await in_thread(self._end, source, message, error)
            else:
                outcome = settlements.ACK
                if known:
                    await in_thread(self._forget, message)
        await message.send_replies_async(outcome)
        return outcome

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
        if not message.settling.committed & message.bits:  # otherwise only its reply is late
            self._on_error(TimeoutError(f"handler `{self._handler.name}` has timed out"), message)
            self._metrics.count("failed_attempts", self._handler.queue)
            if (thread := self._threads.get((message.settling, message.index))) is not None:
                _log.warning(
                    "a call that has timed out is still running",
                    **self._names(message),
                    at=_stack_of(thread),
                )
            self._database.cancel_statement(message)
        return settlements.release()

    def beginning(self, message: Message) -> float:
        """See `Settler.beginning`. A timeout begins again when a debugger continues."""
        return max(self._database.call_slots.beginning(message), debugger.resumed_at())

    def longest_pause(self) -> float:
        """The database is tried as often as the broker, so that a pause ends with its cause."""
        return limits.RECONNECT_BACKOFF_MAX if self.database_failed else math.inf

    def asking_database(self, message: Message) -> AbstractContextManager[None]:
        """The block between a call that has met the database's outage and the pause."""
        self.database_failed = True
        return self._calling(message, is_async=True)

    def paused(self, until: float) -> None:
        """See `Settler.paused`."""
        self._paused_until = until

    def _may_be_last(self, message: Message) -> bool:
        return False  # the service counts attempts itself, and logs the rejection

    def _decode(self, message: HandlerMessage) -> Any:
        """Follows the Inbox's entry, so that no duplicate and no reused id is rejected here."""
        if len(message.payload) > self._handler.max_size:
            message.reject(BatchTooLarge.code)
            raise RollBack
        try:
            return self._handler.decode(message)
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            self._on_error(error, message)
            # No traceback: the error's cause may quote the payload.
            _log.warning("a payload is invalid", **self._names(message), **describe_invalid(error))
        message.reject("invalid-payload")
        raise RollBack

    def _handle(self, payload: object, db: object, message: HandlerMessage) -> None:
        with requiring_await(db):
            try:
                result = self._invoke(payload, db, message)
            except SystemExit as error:
                raise _exit_refused() from error
            check_not_coroutine(self._handler.function, result)
            _before_commit(message, result)

    async def _handle_async(self, payload: object, db: object, message: HandlerMessage) -> None:
        with requiring_await(db):
            try:
                _before_commit(message, await self._invoke(payload, db, message))
            except SystemExit as error:
                raise _exit_refused() from error
            except asyncio.CancelledError as error:
                if (task := asyncio.current_task()) is None or task.cancelling():
                    raise
                raise RuntimeError("the handler awaited something that was cancelled") from error

    def _invoke(self, payload: object, db: object, message: HandlerMessage) -> Any:
        message.was_handled, self.database_failed = True, False
        handler = self._handler
        if handler.key is not None:
            hash(key := handler.key(payload))  # raises what `key_of` has hidden
            handling.check_result(key, "key function")
        if handler.takes_message:
            return handler.function(payload, db, message)
        return handler.function(payload, db)

    @contextmanager
    def _calling(self, *messages: Message, is_async: bool) -> Iterator[None]:
        self._calls.add(messages[0])
        names = [] if is_async else [(each.settling, each.index) for each in messages]
        self._threads |= dict.fromkeys(names, threading.get_ident())
        try:
            yield
        finally:
            for name in names:
                self._threads.pop(name, None)
            self._calls.remove(messages[0])

    @contextmanager
    def _measured(self, message: HandlerMessage) -> Iterator[None]:
        began = self.running[message] = clock.source.monotonic()
        try:
            with span_of(message):
                yield
        finally:
            self._metrics.add_duration(clock.source.monotonic() - began)
            del self.running[message]
        self._metrics.count("handled_messages", self._handler.queue)

    # --- steps that block -----------------------------------------------------------------------

    def _begin(self, source: CallSource, message: Message) -> Settlement | None:
        """Record the call, or return what to do instead of it."""
        database = self._database
        with self._pausing_in_outages():
            # A broker that has lost its data gets a whole backlog again, which needs no writes.
            if not (
                message.redelivered or database.update_history(self._history(message).exists())
            ):
                return None
            history = self._history(message, source.max_tries.recent())
            instead = database.update_history(history.begin(self._handler.timeout, self._isolation))
            if instead is None:
                return None
            error = None
            if instead.reason == "timeout":
                error = TimeoutError(
                    f"handler `{self._handler.name}` has timed out, or ended with its process"
                )
            return self._unless_done(source, message, instead, error)

    def _end(self, source: CallSource, message: HandlerMessage, error: Exception) -> Settlement:
        """Record a call that has raised `error`, and return what to do."""
        if isinstance(error, NoConnection):
            self._end_uncounted(message)
            raise error
        if message.settling.timed_out & message.bits:
            raise error
        if isinstance(error, DuplicateConflict | BatchTooOld) and not message.was_handled:
            return refusal(message.origin, message.bits, error)
        failure = (
            HandlerFailure.MESSAGE
            if message.requested_settlement
            else _diagnose(source.inbox, error, message)
        )
        if failure is HandlerFailure.ALREADY_DONE:
            self._forget(message)
            raise error
        if failure is HandlerFailure.CONFLICT and (retry := self._conflicts.retry(message)):
            self._end_uncounted(message)
            return retry
        if failure is HandlerFailure.OUTAGE:
            self.database_failed |= _is_of_database(error, message)
            self._end_uncounted(message)
            raise Requeue(str(error).partition("\n")[0]) from error
        if failure is HandlerFailure.RECEIVER:
            self._end_uncounted(message)
            raise error
        return self._end_counted(source, message, None if isinstance(error, RollBack) else error)

    def _end_counted(
        self, source: CallSource, message: HandlerMessage, error: Exception | None
    ) -> Settlement:
        """`error`: None if the handler has only asked for a settlement."""
        if error is not None:
            self._on_error(error, message)
        requested, max_tries = message.requested_settlement or settlements.nack(), None
        if requested.action is Disposition.NACK:
            self._metrics.count("failed_attempts", self._handler.queue)
            max_tries = source.max_tries.now()
        history = self._history(message, max_tries)
        is_rejected = False
        try:
            with self._pausing_in_outages():
                outcome = self._database.update_history(history.end(requested))
                outcome = self._unless_done(source, message, outcome, error)
                is_rejected = outcome.action is Disposition.REJECT
                return outcome
        finally:
            if error is not None and not is_rejected:  # a rejection's record has the exception
                # An error tracker shows errors, and need not show every retry.
                log = _log.warning if history.earlier_failures else _log.error
                log("a handler failed", **self._names(message), exc_info=error)

    def _end_uncounted(self, message: Message) -> None:
        if _may_have_history(message):
            with suppress(InboxError):  # the next call that ends corrects the count
                self._database.update_history(self._history(message).end(settlements.release()))

    def _forget(self, message: Message) -> None:
        with suppress(InboxError):  # the row is pruned later
            self._database.update_history(self._history(message).forget())

    def _history(self, message: Message, max_tries: int | None = None) -> MessageHistory:
        return MessageHistory(self._handler.queue, message, max_tries)

    def _unless_done(
        self,
        source: CallSource,
        message: Message,
        outcome: Settlement,
        error: Exception | None = None,
    ) -> Settlement:
        """Check, count and log a rejection. A commit may have happened although its answer was
        lost, or came after the timeout."""
        if outcome.action is not Disposition.REJECT:
            return outcome
        if source.inbox.has_done(message):
            self._forget(message)
            return settlements.ACK
        names = self._names(message)
        if outcome is FURTHER_COPY:
            _log.warning(
                "a copy of a rejected message is a dead letter too", **names, exc_info=error
            )
        else:
            reason = self._metrics.count_rejection(self._handler.queue, outcome.reason)
            _log.error("a message is rejected", **names, reason=reason, exc_info=error)
        return outcome

    @contextmanager
    def _pausing_in_outages(self) -> Iterator[None]:
        try:
            yield
        except InboxError as error:
            if is_unavailable(error):
                self.database_failed = True
                raise Requeue(str(error)) from error
            raise

    def _names(self, message: Message) -> dict[str, Any]:
        names = handling.names_of(message)
        return {"handler": self._handler.name, "sender": message.sender, **names}


def _stack_of(thread: int) -> str:
    """The calls that a thread is in, from its handler on."""
    calls: list[str] = []
    frame = sys._current_frames().get(thread)  # noqa: SLF001 - it is documented
    while frame is not None and frame.f_globals is not globals():
        calls.append(
            f"{frame.f_code.co_name} ({Path(frame.f_code.co_filename).name}:{frame.f_lineno})"
        )
        frame = frame.f_back
    return " > ".join(reversed(calls))


def _may_have_history(message: Message) -> bool:
    carrier = message.origin.carrier
    return message.redelivered or (carrier is not None and carrier.again)


def _before_commit(message: HandlerMessage, result: object) -> None:
    handling.check_result(result)
    if message.requested_settlement is not None:
        raise RollBack


def _exit_refused() -> UsageError:
    """A library that exits on bad input would let one message end the service, with status 0."""
    return UsageError("the handler called `sys.exit`: to end a service, call `stop`")


def span_of(message: HandlerMessage) -> AbstractContextManager[None]:
    """The span of a call, if the application has spans."""
    if tracing.API not in sys.modules:
        return _NO_SPAN
    error_type = partial(_error_type, message)
    return tracing.processing(message.queue, message.id, message.headers, error_type)


def _error_type(message: HandlerMessage, error: BaseException) -> str | None:
    if isinstance(error, RollBack) and message.requested_settlement is not None:
        names = {Disposition.NACK: "nack", Disposition.REJECT: message.requested_settlement.reason}
        return names.get(message.requested_settlement.action)
    if isinstance(error, AlreadyDone):
        return None
    return f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")


def _is_of_database(outage: Exception, message: HandlerMessage) -> bool:
    """Whether it is the database that is out, and not the Outbox's capacity or another system."""
    if isinstance(outage, ExceptionGroup):
        return any(_is_of_database(each, message) for each in outage.exceptions)
    return not (message.was_handled and isinstance(outage, Requeue | OutboxFull | CertificateError))


def _diagnose(inbox: object, error: Exception, message: Message) -> HandlerFailure:
    """What a call's error means. This may ask the database."""
    if isinstance(error, OutboxFull | CertificateError):  # `send` can't work now
        return HandlerFailure.OUTAGE
    if (failure := handling.failure_of(error)) <= HandlerFailure.OUTAGE:
        return failure
    if isinstance(inbox, RemoteInbox):
        return handling.ask_database(inbox, error, message)
    return HandlerFailure.OUTAGE if is_unavailable(error) else failure
