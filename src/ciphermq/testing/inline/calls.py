"""One call of a handler under an `InlineBroker`, made by the service's own `HandlerCaller`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving import settlements
from ciphermq.client.receiving.acks import AckFlusher, BatchAcks, DeliveryInfo
from ciphermq.client.receiving.messages import Message
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.service.attempt_counts import CrashIsolation
from ciphermq.service.calls.base_caller import span_of
from ciphermq.service.calls.handler_calls import HandlerCaller
from ciphermq.service.calls.handler_message import HandlerMessage
from ciphermq.service.failure_policy import RollBack
from ciphermq.service.handlers import HandlerDefinition
from ciphermq.service.metrics import ServiceMetrics
from ciphermq.service.orm.view_scope import as_in_async_view, as_in_view
from ciphermq.service.typed.decoding import describe_invalid
from ciphermq.testing.inline import marks, sending
from ciphermq.testing.inline.database import InlineDatabase
from ciphermq.testing.inline.marks import CommitStatus, SendMark
from ciphermq.testing.inline.queues import QueuedCopy, RecordedSend

_log = get_logger("client")


class InlineCall(HandlerCaller):
    """One call of a handler with one message. Errors of the handler or a commit hook are raised.

    The queued message `copy` gets the outcome "done" once the call's transaction has committed, or
    once a function with `transaction=False` has returned.
    """

    def __init__(
        self,
        handler: HandlerDefinition,
        database: InlineDatabase,
        send: RecordedSend,
        copy: QueuedCopy,
    ) -> None:
        metrics = ServiceMetrics([handler.queue])
        super().__init__(handler, database.real(), metrics, CrashIsolation(), self._note_invalid)
        self.settlement = settlements.ACK
        self.invalid: Exception | None = None
        """The error from decoding the payload, or None if there was none."""
        self._inline = database
        self._copy = copy
        self._entry = SendMark(CommitStatus.ROLLED_BACK)
        """Tracks whether the call's transaction has committed, as an Inbox entry does in
        production. If the call raises, this shows whether the transaction was rolled back, or
        whether it committed and the error came from a commit hook.
        """
        sent = send.sent
        origin = DeliveryInfo(
            queue=handler.queue,
            sender=sent.sender,
            batch_id=send.batch_id,
            count=1,
            exchange=sent.exchange,
            routing_key=handler.queue if sent.topic else sent.queue or sent.routing_key,
            redeliveries=copy.deliveries,
            redelivered=copy.deliveries > 0,
        )
        acks = BatchAcks(origin, 1, _NoBroker(), AckFlusher())
        self._delivered = Message(0, send.opened, origin, acks)

    def run(self) -> None:
        """Call a plain handler."""
        with self._settling(is_async=False) as message:
            if not self._handler.has_transaction:
                with as_in_view(self._inline.orm()):
                    with self._inline.with_commit_hooks():
                        self._handle(self._decode(message), None, message)
                    # Set the outcome here, so that it holds even if `as_in_view` fails on exit.
                    self._copy.outcome = "done"
                return
            with self._inline.calling() as db:
                self._handle(self._decode(message), db, message)
                self._entry = sending.mark(db)

    async def run_async(self) -> None:
        """Call an async handler."""
        with self._settling(is_async=True) as message:
            if not self._handler.has_transaction:
                async with as_in_async_view(self._inline.orm()):
                    async with self._inline.with_commit_hooks_async():
                        await self._handle_async(self._decode(message), None, message)
                    # Set the outcome here, so that it holds even if `as_in_async_view` fails on
                    # exit.
                    self._copy.outcome = "done"
                return
            async with self._inline.calling_async() as db:
                await self._handle_async(self._decode(message), db, message)
                self._entry = await sending.mark_async(db)

    @contextmanager
    def _settling(self, *, is_async: bool) -> Iterator[HandlerMessage]:
        message = HandlerMessage(self._delivered, is_async=is_async)
        try:
            with span_of(message):
                yield message
        except RollBack:
            self.settlement = message.requested_settlement or settlements.nack()
        except Exception:
            marks.refresh([self._entry])
            if self._entry.status is not CommitStatus.ROLLED_BACK:
                self._copy.outcome = "done"
            raise
        else:
            self._copy.outcome = "done"

    def _note_invalid(self, error: Exception, message: Message) -> None:
        self.invalid = error
        names = self.records.names(message)
        _log.warning("a payload is invalid", **names, **describe_invalid(error))


class _NoBroker:
    """A `DeliveryHolder` that ignores acks and nacks.

    The handler's transaction alone decides the message's outcome.
    """

    lost = False

    def ack(self, bits: Bitmap, *_: object, **_options: object) -> None:
        pass

    nack = requeue_later = release = note_waiting = ack
