"""Handles several messages in one shared transaction, for a handler with the `batch` option.

A failure in a shared transaction never counts as a delivery attempt. The sharing itself may have
caused the failure, and a handler's `reject` may depend on writes of earlier calls that are then
rolled back. So after a failure the scheduler repeats each message in a transaction of its own.

Each call has its own timeout, context variables, tracing span and `Session`, and sees the earlier
calls' writes.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import cached_property

from ciphermq._common import clock
from ciphermq._common.telemetry import get_logger, sentry
from ciphermq.client.receiving import settlements
from ciphermq.client.receiving.calls import handling, shared_transactions
from ciphermq.client.receiving.calls.call import HandlerCall
from ciphermq.client.receiving.calls.handler_tasks import in_context
from ciphermq.client.receiving.calls.shared_transactions import SharedCall
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.settlements import Settlement
from ciphermq.errors import Requeue
from ciphermq.service.calls.admission import CallSlot
from ciphermq.service.calls.base_caller import span_of
from ciphermq.service.calls.call_records import CallSource
from ciphermq.service.calls.handler_calls import HandlerCaller
from ciphermq.service.calls.handler_message import HandlerMessage
from ciphermq.service.calls.sharing_watch import SharingWatch
from ciphermq.service.database import CannotShare, SharedTransaction
from ciphermq.service.failure_policy import RollBack
from ciphermq.service.handlers import ReturnsCoroutine
from ciphermq.service.orm import call_locks

_log = get_logger("client")


class SharedTransactionCaller(HandlerCaller):
    """A `HandlerCaller` that can also handle several messages in one transaction, a `SharedCall`.
    The scheduler acks the messages that this transaction commits.
    """

    def call(self, source: CallSource, call: HandlerCall) -> Settlement:
        if not isinstance(call, SharedCall):
            return super().call(source, call)
        with CallSlot(self.admission, call), self._noting_outcome(call) as handled:
            call_locks.run(
                call,
                lambda: self._run_shared(source, call, handled),
                lambda: bool(handled) and self._database.is_locked(),
            )
        for message in handled:
            call.deadline.restart()  # each message's replies have a timeout of their own
            message.send_replies(settlements.ACK)
        return settlements.ACK

    def _run_shared(
        self, source: CallSource, call: SharedCall, handled: list[HandlerMessage]
    ) -> None:
        with self._database.shared_transaction(source.inbox, call) as transaction:
            for message in self._messages(call, transaction, handled, is_async=False):
                copy_context().run(self._call_member, transaction, message)

    async def call_async(self, source: CallSource, call: HandlerCall) -> Settlement:
        if not isinstance(call, SharedCall):
            return await super().call_async(source, call)
        async with CallSlot(self.admission, call):
            with self._noting_outcome(call) as handled:
                block = self._database.shared_transaction_async(source.inbox, call)
                async with block as transaction:
                    for message in self._messages(call, transaction, handled, is_async=True):
                        member = self._call_member_async(transaction, message)
                        await in_context(call, copy_context(), member)
        for message in handled:
            call.deadline.restart()  # each message's replies have a timeout of their own
            await message.send_replies_async(settlements.ACK)
        return settlements.ACK

    def _messages(
        self,
        call: SharedCall,
        transaction: SharedTransaction,
        handled: list[HandlerMessage],
        *,
        is_async: bool,
    ) -> Iterator[HandlerMessage]:
        """Yield the messages for which the handler is to be called, and add them to `handled`."""
        for delivered in call.messages_in_time():
            message = HandlerMessage(delivered, is_async=is_async)
            handled.append(message)
            yield message
            if transaction.ends_because:
                break
        self._watch.shared_call_ended(len(handled), transaction.ends_because)

    def _call_member(self, transaction: SharedTransaction, message: HandlerMessage) -> None:
        sentry.begin_call()
        payload = self._decode_quietly(message)
        with span_of(message), transaction.call() as db:
            self._handle(payload, db, message)

    async def _call_member_async(
        self, transaction: SharedTransaction, message: HandlerMessage
    ) -> None:
        sentry.begin_call()
        payload = self._decode_quietly(message)
        with span_of(message):
            async with transaction.call_async() as db:
                await self._handle_async(payload, db, message)

    def _decode_quietly(self, message: Message) -> object:
        """Decode the payload, or raise `RollBack` without logging anything. The message is then
        retried in a transaction of its own, and that call reports the error.
        """
        if len(message.payload) > self._handler.max_size:
            raise RollBack
        try:
            return self._handler.decode(message)
        except Exception:  # noqa: BLE001 - a validator may raise anything, and quote the payload
            raise RollBack from None

    @cached_property
    def _watch(self) -> SharingWatch:
        return SharingWatch(self._handler.name)

    def _count_committed(self, seconds: float) -> None:
        super()._count_committed(seconds)
        self._watch.single_call_ended(seconds)

    @contextmanager
    def _noting_outcome(self, call: SharedCall) -> Iterator[list[HandlerMessage]]:
        """Wrap a shared transaction, and yield a list to which the caller adds each handled
        message.

        If the block succeeds, the messages are counted in the metrics. If it raises, the error is
        suppressed, the list is emptied, and the call is marked as failed.
        """
        handled: list[HandlerMessage] = []
        began = clock.source.monotonic()
        call.is_working = True
        try:
            yield handled
        except Exception as error:  # noqa: BLE001 - a single call meets a lasting error again
            # This generator's frame keeps the frame of `__exit__`, which has the error. That cycle
            # would keep the handler's variables, so the error forgets our frame.
            if error.__traceback__ is not None:
                error.__traceback__ = error.__traceback__.tb_next
            call.failed = True
            if not call.timed_out:
                self._report(call, error, was_called=bool(handled))
            handled.clear()
        else:
            seconds_each = (clock.source.monotonic() - began) / len(handled)
            self._metrics.add_duration(seconds_each, len(handled))
            self._metrics.count("handled_messages", self._handler.queue, amount=len(handled))
        finally:
            call.is_working = False

    def _report(self, call: SharedCall, error: Exception, *, was_called: bool) -> None:
        if isinstance(error, CannotShare) or handling.is_conflict(error):
            call.needs_pause = True
            _log.warning(
                "a handler's calls can't share transactions, so it pauses `batch`",
                handler=self._handler.name,
                reason=str(error).partition("\n")[0],
                pause=shared_transactions.SHARED_TRANSACTION_PAUSE,
            )
        elif was_called and not isinstance(error, RollBack | Requeue | ReturnsCoroutine):
            self._on_error(error, call.message)
            _log.warning(
                "a shared transaction failed, so its messages are handled singly",
                **self.records.names(call.message),
                exc_info=error,
            )
