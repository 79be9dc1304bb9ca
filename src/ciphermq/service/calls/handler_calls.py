"""Makes one call of a service's handler, and decides whether to ack, release or reject.

`HandlerCaller.call` shows the whole call, and `call_async` is its asynchronous variant. Recording
an attempt in the database blocks, so an async call does that in a thread. A call returns a
`Settlement`, which the receiver's scheduler applies.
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
from typing import Any, Final, NamedTuple, NoReturn, Self, cast

from ciphermq._common import clock, debugger, limits
from ciphermq._common.telemetry import get_logger
from ciphermq._common.threads import in_thread
from ciphermq.client import tracing
from ciphermq.client.database import failures
from ciphermq.client.receiving import settlements
from ciphermq.client.receiving.calls import handling
from ciphermq.client.receiving.calls.call import HandlerCall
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
from ciphermq.service.calls.admission import CallAdmission, CallSlot, Recalled
from ciphermq.service.calls.handler_message import HandlerMessage
from ciphermq.service.calls.queue_limit import QueueLimit
from ciphermq.service.database import ServiceDatabase, is_unavailable
from ciphermq.service.handlers import HandlerDefinition, ReturnsCoroutine, check_not_coroutine
from ciphermq.service.metrics import ServiceMetrics
from ciphermq.service.typed.decoding import describe_invalid
from ciphermq.service.unawaited import requiring_await

_REDELIVERY_TIME: Final = 2.0
"""Seconds that the broker gets to redeliver a message after a pause for a database outage.

The handler still counts as paused during this time. The time is limited because the redelivery may
never come: another replica may have taken the message.
"""

_NO_SPAN: Final = nullcontext()

_log = get_logger("client")


class CallSource(NamedTuple):
    """What all handler calls of one receiver share: the Inbox, and the queue's limit on delivery
    attempts.
    """

    inbox: InboxBase
    max_tries: QueueLimit


class RollBack(Exception):
    """Raised to roll a handler's transaction back although the handler has not failed, for example
    because it has nacked or rejected its message.
    """


class HandlerCaller(Settler):
    """Calls one handler, and decides for each message whether to ack, release or reject it. Threads
    may share this object.
    """

    def __init__(
        self,
        handler: HandlerDefinition,
        database: ServiceDatabase,
        metrics: ServiceMetrics,
        isolation: CrashIsolation,
        on_error: Callable[[Exception, Message], object],
    ) -> None:
        super().__init__()
        self.admission = CallAdmission(database.call_slots, uses_spare=handler.concurrency is None)
        self.on_coroutine: Callable[[], None] = lambda: None
        """Called, in the call's thread, when a handler that is not an `async def` returns a
        coroutine, and so turns out to be async.
        """
        self._handler = handler
        self._handler_name = handler.name
        self._database = database
        self._metrics = metrics
        self._isolation = isolation
        self._on_error = on_error
        self._database_failed = False
        """Whether a call has found the database unavailable, and no call has begun a transaction
        since.
        """
        self._paused_until = -math.inf

    # --- a whole call ---------------------------------------------------------------------------

    def call(self, source: CallSource, call: HandlerCall) -> Settlement:
        """Handle a message with a non-async handler, and return the message's settlement."""
        message = HandlerMessage(call.message, is_async=False)
        has_history = may_have_history(message)
        # 1. Wait until the service's limit on concurrent calls allows this one.
        with CallSlot(self.admission, call):
            # 2. If the message may have been delivered before, record this attempt. The handler is
            # not called if, for example, the message has used up its attempts.
            if has_history and (instead := self._record_start(source, message)) is not None:
                return instead
            try:
                # 3. Begin a transaction that records the message as done in the Inbox, run the
                # handler, and commit.
                with (
                    MeasuredCall(call, self._metrics) as measured,
                    span_of(message),
                    self._database.handler_transaction(source.inbox, call) as db,
                ):
                    self._handle(self._decode(message), db, message)
            except Exception as error:  # noqa: BLE001 - the service's own faults are raised again
                # 4. Count a failure, and decide between another attempt and a rejection.
                settlement = self._record_failure(source, message, error)
            else:
                settlement = settlements.ACK
                self._count_committed(measured.seconds)
                if has_history:
                    self._forget_history(message)
        # 5. The outcome is now stored, so the replies that the handler has made can be sent.
        message.send_replies(settlement)
        return settlement

    async def call_async(self, source: CallSource, call: HandlerCall) -> Settlement:
        """Do what `call` does, with a coroutine function."""
        message = HandlerMessage(call.message, is_async=True)
        has_history = may_have_history(message)
        async with CallSlot(self.admission, call):
            if has_history:
                instead = await in_thread(self._record_start, source, message)
                if instead is not None:
                    return instead
            try:
                with MeasuredCall(call, self._metrics) as measured, span_of(message):
                    async with self._database.handler_transaction_async(source.inbox, call) as db:
                        await self._handle_async(self._decode(message), db, message)
            except Exception as error:  # noqa: BLE001 - the service's own faults are raised again
                settlement = await in_thread(self._record_failure, source, message, error)
            else:
                settlement = settlements.ACK
                self._count_committed(measured.seconds)
                if has_history:
                    await in_thread(self._forget_history, message)
        await message.send_replies_async(settlement)
        return settlement

    def _count_committed(self, seconds: float) -> None:
        """Update the metrics for a message that was handled. Its call took `seconds`."""
        self._metrics.count("handled_messages", self._handler.queue)

    # --- a call that can't be made --------------------------------------------------------------

    def dispatch(self, source: CallSource, call: HandlerCall) -> Settlement:
        """Make a handler call for the receiver, and deal with a missing connection or an outage.

        If the call gets no database connection while other calls hold some, it waits for one of
        those and is repeated. If there is none to wait for, the database counts as unavailable. We
        then try a new login: the service ends if that login shows that waiting won't help, and
        otherwise the handler pauses.
        """
        self._describe(call)
        call.thread = threading.get_ident()
        try:
            while True:
                try:
                    return self.call(source, call)
                except Recalled:
                    return settlements.release()
                except (NoConnection, Requeue) as error:
                    outage = error
                if not _can_wait(call, outage):
                    self._pause_or_end(call, outage)
        finally:
            call.thread = None

    async def dispatch_async(self, source: CallSource, call: HandlerCall) -> Settlement:
        """Do what `dispatch` does, with `call_async`."""
        self._describe(call)
        while True:
            try:
                return await self.call_async(source, call)
            except Recalled:
                return settlements.release()
            except (NoConnection, Requeue) as error:
                outage = error
            if not _can_wait(call, outage):
                await in_thread(self._pause_or_end, call, outage)

    def _describe(self, call: HandlerCall) -> None:
        """Copy the handler's name and timeout to the call, where the database code reads them."""
        call.handler_name = self._handler_name
        call.handler_timeout = self._handler.timeout

    def _pause_or_end(self, call: HandlerCall, outage: NoConnection | Requeue) -> NoReturn:
        """Deal with an outage: raise `Requeue` to pause the handler, or raise the error of a new
        login if that error shows that waiting won't help.

        Call this method outside an `except` block. Otherwise the login's error would have the
        outage as its `__context__`, and would be taken for an outage too.
        """
        refusal = outage.error if isinstance(outage, NoConnection) else None
        if (refusal is not None or self._database_failed) and not self.admission.is_stopping:
            self._database_failed = True
            call.restart_timeout(after=math.inf)
            self._database.check_login(refusal)
        if refusal is not None:
            raise Requeue(f"no connection to the database: {failures.reason(refusal)}") from refusal
        raise outage

    def waits_for_database(self, *, has_calls: bool) -> bool:
        """Return whether the handler is paused for an outage of the database, or is trying the
        database again."""
        is_paused = clock.source.monotonic() < self._paused_until + _REDELIVERY_TIME
        return self._database_failed and (is_paused or has_calls)

    # --- what the scheduler asks ----------------------------------------------------------------

    def key_of(self, key: Callable[[Any], Hashable], message: Message) -> Hashable:
        """Return the message's ordering key.

        If decoding the payload or calling `key` fails, return a unique object instead. The handler
        call for that message then meets the same error, and deals with it: a payload that can't be
        decoded is rejected, and an error of `key` counts as a failed attempt.
        """
        try:
            found = key(self._handler.decode(message))
            hash(found)
        except Exception:  # noqa: BLE001 - the receiver would log it, and it may quote the payload
            return object()
        return found

    def returned(self, message: Message, result: object) -> Settlement:
        """See `Settler.returned`. Here `result` comes from `dispatch`, and so is already the
        message's settlement.
        """
        return cast("Settlement", result)

    def timed_out(self, call: HandlerCall) -> Settlement:
        """Release the message of a call that has timed out.

        This method runs in the event loop, so it can't wait for the database, where attempts are
        counted. A message that has no attempt left is therefore rejected only at its next delivery.
        """
        message = call.message
        # Count a failed attempt only if the transaction has not committed. If it has, the handler
        # has succeeded, and the timeout has struck afterwards, for example while a reply was being
        # sent.
        if not message.settling.committed & message.bits:
            self._on_error(TimeoutError(f"handler `{self._handler.name}` has timed out"), message)
            self._metrics.count("failed_attempts", self._handler.queue)
            if (thread := call.thread) is not None:
                _log.warning(
                    "a call that has timed out is still running",
                    **self._names(message),
                    at=_stack_of(thread),
                )
            if (cancel := call.cancel_work) is not None:
                cancel()
        return settlements.release()

    def timeout_start(self, call: HandlerCall) -> float:
        """See `Settler.timeout_start`. When a debugger resumes the program, the timeout starts
        again, so that time at a breakpoint doesn't count.
        """
        return max(call.timeout_start, debugger.resumed_at())

    def longest_pause(self) -> float:
        """Return the longest time, in seconds, for which the handler may pause after an outage.

        After an outage of the database, work should resume soon once the database is back. So that
        pause gets the same cap as the wait between reconnects to the broker. Pauses for other
        causes get no limit here.
        """
        return limits.RECONNECT_BACKOFF_MAX if self._database_failed else math.inf

    def paused(self, until: float) -> None:
        """See `Settler.paused`."""
        self._paused_until = until

    def _may_be_last(self, message: Message) -> bool:
        # The base class uses this method to guess whether the broker is about to give up on the
        # message. A service needs no guess: it counts attempts and logs rejections itself.
        return False

    # --- inside the transaction -----------------------------------------------------------------

    def _decode(self, message: HandlerMessage) -> Any:
        """Return the decoded payload, or reject the message and raise `RollBack`.

        This runs after the Inbox has checked the message, so that a duplicate or a reused message
        id is never rejected as an invalid payload.
        """
        if len(message.payload) > self._handler.max_size:
            message.reject(BatchTooLarge.code)
            raise RollBack
        try:
            return self._handler.decode(message)
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            self._on_error(error, message)
            # Log no traceback, because the error's cause may quote the payload.
            _log.warning("a payload is invalid", **self._names(message), **describe_invalid(error))
        message.reject("invalid-payload")
        raise RollBack

    def _handle(self, payload: object, db: object, message: HandlerMessage) -> None:
        with requiring_await(db):
            try:
                result = self._invoke(payload, db, message)
            except SystemExit as error:
                raise _exit_refused() from error
            # Nothing can cancel a plain handler, so this error comes from the handler's own use of
            # asyncio, as in `asyncio.run`. If it got through, it would end the service.
            except asyncio.CancelledError as error:
                raise RuntimeError("the handler ran something that was cancelled") from error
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
        message.was_handled = True
        self._database_failed = False
        handler = self._handler
        if handler.key is not None:
            # If the `key` function fails for this payload, `key_of` has suppressed the error.
            # Calling the function again raises it here, where it counts as a failed attempt.
            key = handler.key(payload)
            hash(key)
            handling.check_result(key, "key function")
        given = (payload, db) if handler.has_transaction else (payload,)
        if handler.takes_message:
            return handler.function(*given, message)
        return handler.function(*given)

    # --- recording attempts, which blocks -------------------------------------------------------

    def _record_start(self, source: CallSource, message: Message) -> Settlement | None:
        """Record that an attempt begins and return None, or return a settlement if the handler must
        not be called."""
        database = self._database
        with self._pausing_in_outages():
            # We get here for a redelivery, or for a message that its sender has resent. After a
            # broker has lost its data, senders resend a whole backlog. We want to avoid a database
            # write for each of those messages. So unless the broker has redelivered the message, we
            # record this attempt only if earlier attempts are on record.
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
            return self._confirm_rejection(source, message, instead, error)

    def _record_failure(
        self, source: CallSource, message: HandlerMessage, error: Exception
    ) -> Settlement:
        """Record a call that has raised `error`, and return the message's settlement. If the
        failure is not the message's fault, as in an outage, this method may raise instead.
        """
        if isinstance(error, ReturnsCoroutine):
            self.on_coroutine()
            self._end_uncounted(message)
            raise Requeue("the handler returns a coroutine, so it is async") from None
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
            self._forget_history(message)
            raise error
        if failure is HandlerFailure.CONFLICT and (retry := self._conflicts.retry(message)):
            self._end_uncounted(message)
            return retry
        if failure is HandlerFailure.OUTAGE:
            self._database_failed |= _is_of_database(error, message)
            self._end_uncounted(message)
            raise Requeue(str(error).partition("\n")[0]) from error
        if failure is HandlerFailure.RECEIVER:
            self._end_uncounted(message)
            raise error
        return self._end_counted(source, message, None if isinstance(error, RollBack) else error)

    def _end_counted(
        self, source: CallSource, message: HandlerMessage, error: Exception | None
    ) -> Settlement:
        """Record a failed delivery attempt, and return the message's settlement.

        The call has ended without a commit. `error` is what the handler has raised, or None if the
        call ended because the message was nacked, released or rejected.
        """
        if error is not None:
            self._on_error(error, message)
        requested = message.requested_settlement or settlements.nack()
        max_tries = None
        if requested.action is Disposition.NACK:
            self._metrics.count("failed_attempts", self._handler.queue)
            max_tries = source.max_tries.now()
        history = self._history(message, max_tries)
        is_rejected = False
        retry: dict[str, float] = {}
        try:
            with self._pausing_in_outages():
                outcome = self._database.update_history(history.end(requested))
                if requested.action is Disposition.NACK and outcome.delay is not None:
                    retry["failures"] = history.earlier_failures + 1
                    retry["retry_in_seconds"] = round(outcome.delay, 1)
                outcome = self._confirm_rejection(source, message, outcome, error)
                is_rejected = outcome.action is Disposition.REJECT
                return outcome
        finally:
            # If the message was rejected, the log line about that already shows the exception.
            if error is not None and not is_rejected:
                # Error trackers report log records of level ERROR. They should get only a message's
                # first failure, so the retries are logged as warnings.
                log = _log.warning if history.earlier_failures else _log.error
                log("a handler failed", **self._names(message), **retry, exc_info=error)

    def _end_uncounted(self, message: Message) -> None:
        if may_have_history(message):
            # `_record_start` may have counted this call as an attempt, so undo that. If this write
            # fails, the count is corrected when the message's next call ends.
            with suppress(InboxError):
                self._database.update_history(self._history(message).end(settlements.release()))

    def _forget_history(self, message: Message) -> None:
        with suppress(InboxError):  # if this fails, the row is pruned later
            self._database.update_history(self._history(message).forget())

    def _history(self, message: Message, max_tries: int | None = None) -> MessageHistory:
        return MessageHistory(self._handler.queue, message, max_tries, self._handler.backoff)

    def _confirm_rejection(
        self,
        source: CallSource,
        message: Message,
        outcome: Settlement,
        error: Exception | None = None,
    ) -> Settlement:
        """Return the settlement to apply for a message, which is normally `outcome`.

        If `outcome` is a rejection, first ask the Inbox whether the message is done after all, and
        return an ack if so. An earlier commit may have succeeded although the database's answer was
        lost or came too late. Otherwise count and log the rejection.
        """
        if outcome.action is not Disposition.REJECT:
            return outcome
        if source.inbox.has_done(message):
            self._forget_history(message)
            return settlements.ACK
        names = self._names(message)
        if outcome is FURTHER_COPY:
            _log.warning(
                "a copy of a rejected message becomes a dead letter too, without a call of "
                "the handler: `ciphermq dead redrive` has the message handled",
                **names,
                exc_info=error,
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
                self._database_failed = True
                raise Requeue(str(error)) from error
            raise

    def _names(self, message: Message) -> dict[str, Any]:
        names = handling.names_of(message)
        return {"handler": self._handler.name, "sender": message.sender, **names}


class MeasuredCall:
    """A context manager around a handler's work and its commit. It measures their duration, and
    flags the call as working, so that `QueueWorker.check_not_hung` watches it.
    """

    def __init__(self, call: HandlerCall, metrics: ServiceMetrics) -> None:
        self.seconds = 0.0
        self._call = call
        self._metrics = metrics

    def __enter__(self) -> Self:
        self._call.is_working = True
        self._began = clock.source.monotonic()
        return self

    def __exit__(self, *_: object) -> None:
        self.seconds = clock.source.monotonic() - self._began
        self._metrics.add_duration(self.seconds)
        self._call.is_working = False


def _can_wait(call: HandlerCall, outage: NoConnection | Requeue) -> bool:
    return isinstance(outage, NoConnection) and outage.can_wait and not call.timed_out


def _stack_of(thread: int) -> str:
    """Return a thread's call stack as text for the log, from the handler down to the innermost
    function.
    """
    calls: list[str] = []
    frame = sys._current_frames().get(thread)  # noqa: SLF001 - it is documented
    while frame is not None and frame.f_globals is not globals():
        calls.append(
            f"{frame.f_code.co_name} ({Path(frame.f_code.co_filename).name}:{frame.f_lineno})"
        )
        frame = frame.f_back
    return " > ".join(reversed(calls))


def may_have_history(message: Message) -> bool:
    """Return whether the message may have had earlier attempts, because the broker has redelivered
    it or its sender has resent it.
    """
    carrier = message.origin.carrier
    return message.redelivered or (carrier is not None and carrier.again)


def _before_commit(message: HandlerMessage, result: object) -> None:
    handling.check_result(result)
    if message.requested_settlement is not None:
        raise RollBack


def _exit_refused() -> UsageError:
    """Return the error that replaces a handler's `SystemExit`. Otherwise a library that exits on
    bad input would let one message end the service, with status 0."""
    return UsageError("the handler called `sys.exit`: to end a service, call `stop`")


def span_of(message: HandlerMessage) -> AbstractContextManager[None]:
    """Return a context manager for the call's OpenTelemetry span. It does nothing unless the
    application uses OpenTelemetry.
    """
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
    """Return whether an outage is caused by the service's database. Other causes are a full Outbox,
    an invalid certificate, and a handler that raises `Requeue` because another system is down.
    """
    if isinstance(outage, ExceptionGroup):
        return any(_is_of_database(each, message) for each in outage.exceptions)
    return not (message.was_handled and isinstance(outage, Requeue | OutboxFull | CertificateError))


def _diagnose(inbox: object, error: Exception, message: Message) -> HandlerFailure:
    """Classify a call's error: the message's fault, an outage, a conflict, and so on. This function
    may block to ask the database.
    """
    # The handler can't send any message now, so the error is not this message's fault.
    if isinstance(error, OutboxFull | CertificateError):
        return HandlerFailure.OUTAGE
    if (failure := handling.failure_of(error)) <= HandlerFailure.OUTAGE:
        return failure
    if isinstance(inbox, RemoteInbox):
        return handling.ask_database(inbox, error, message)
    return HandlerFailure.OUTAGE if is_unavailable(error) else failure
