"""Calls a handler with `batch` for several messages in one transaction.

No failure is judged here. It may come from the sharing itself, and a handler's `reject` may rest on
writes of earlier calls that are rolled back. So the scheduler repeats each message singly.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import copy_context
from functools import cached_property

from ciphermq._common import clock
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving import settlements
from ciphermq.client.receiving.calls import call_groups, handling
from ciphermq.client.receiving.calls.call_groups import CallGroup
from ciphermq.client.receiving.calls.handler_tasks import in_context
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.settlements import Settlement
from ciphermq.errors import Requeue
from ciphermq.service.calls.handler_calls import CallSource, HandlerCaller, RollBack, span_of
from ciphermq.service.calls.handler_message import HandlerMessage
from ciphermq.service.calls.sharing_watch import SharingWatch
from ciphermq.service.database import CannotShare, SharedTransaction
from ciphermq.service.handlers import ReturnsCoroutine

_log = get_logger("client")


class SharedCaller(HandlerCaller):
    """Also makes the calls of a `CallGroup`, whose scheduler settles what they have committed."""

    def call(self, source: CallSource, delivered: Message) -> Settlement:
        if (group := call_groups.current.get()) is None:
            return super().call(source, delivered)
        messages = group.messages
        with (
            self._calling(*messages, is_async=False),
            self._as_group(group) as called,
            self._database.shared_transaction(source.inbox, messages) as shared,
        ):
            for message in self._messages(group, shared, called, is_async=False):
                copy_context().run(self._call_in, shared, message)
        for message in called:
            group.began = clock.source.monotonic()  # each message's replies have a timeout
            message.send_replies(settlements.ACK)
        return settlements.ACK

    async def call_async(self, source: CallSource, delivered: Message) -> Settlement:
        if (group := call_groups.current.get()) is None:
            return await super().call_async(source, delivered)
        messages = group.messages
        with self._calling(*messages, is_async=True), self._as_group(group) as called:
            async with self._database.shared_transaction_async(source.inbox, messages) as shared:
                for message in self._messages(group, shared, called, is_async=True):
                    await in_context(group, copy_context(), self._call_in_async(shared, message))
        for message in called:
            group.began = clock.source.monotonic()  # each message's replies have a timeout
            await message.send_replies_async(settlements.ACK)
        return settlements.ACK

    def _messages(
        self,
        group: CallGroup,
        shared: SharedTransaction,
        called: list[HandlerMessage],
        *,
        is_async: bool,
    ) -> Iterator[HandlerMessage]:
        for delivered in group.calls():
            self.running[group] = group.began
            called.append(message := HandlerMessage(delivered, is_async=is_async))
            yield message
            if shared.ends_because:
                break
        self._watch.group_ended(len(called), shared.ends_because)

    @cached_property
    def _watch(self) -> SharingWatch:
        return SharingWatch(self._handler.name)

    @contextmanager
    def _measured(self, message: HandlerMessage) -> Iterator[None]:
        began = clock.source.monotonic()
        with super()._measured(message):
            yield
        self._watch.single_call_ended(clock.source.monotonic() - began)

    def _call_in(self, shared: SharedTransaction, message: HandlerMessage) -> None:
        payload = self._decode_quietly(message)
        with span_of(message), shared.call() as db:
            self._handle(payload, db, message)

    async def _call_in_async(self, shared: SharedTransaction, message: HandlerMessage) -> None:
        payload = self._decode_quietly(message)
        with span_of(message):
            async with shared.call_async() as db:
                await self._handle_async(payload, db, message)

    def _decode_quietly(self, message: Message) -> object:
        if len(message.payload) > self._handler.max_size:
            raise RollBack
        try:
            return self._handler.decode(message)
        except Exception:  # noqa: BLE001 - it may quote the payload, and the single call reports it
            raise RollBack from None

    @contextmanager
    def _as_group(self, group: CallGroup) -> Iterator[list[HandlerMessage]]:
        """Yields a list for the called messages. An error empties that, and is not raised."""
        called: list[HandlerMessage] = []
        self.running[group] = group.began
        try:
            yield called
        except Exception as error:  # noqa: BLE001 - a single call meets it again, if it lasts
            group.failed = True
            if not group.timed_out:
                self._report(group, error, was_called=bool(called))
            called.clear()
        else:
            each = (clock.source.monotonic() - group.first_began) / len(called)
            self._metrics.add_duration(each, len(called))
            self._metrics.count("handled_messages", self._handler.queue, amount=len(called))
        finally:
            del self.running[group]

    def _report(self, group: CallGroup, error: Exception, *, was_called: bool) -> None:
        if isinstance(error, CannotShare) or handling.is_conflict(error):
            group.needs_pause = True
            _log.warning(
                "a handler's calls can't share transactions, so it pauses `batch`",
                handler=self._handler.name,
                reason=str(error).partition("\n")[0],
                pause=call_groups.GROUP_COMMIT_PAUSE,
            )
        elif was_called and not isinstance(error, RollBack | Requeue | ReturnsCoroutine):
            self._on_error(error, group.message)
            _log.warning(
                "a shared transaction failed, so its messages are handled singly",
                **self._names(group.message),
                exc_info=error,
            )
