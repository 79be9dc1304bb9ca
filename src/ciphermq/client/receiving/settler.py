"""Turns the result, the error or the timeout of a handler's call into a settlement.

A scheduler gets one `Settler` when it is made, and applies what that decides. `Receiver.run` uses
this class as it is, and a `Service` uses a subclass.
"""

from __future__ import annotations

from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving import handling, settlements
from ciphermq.client.receiving.conflicts import ConflictRetries
from ciphermq.client.receiving.handling import HandlerFailure
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.settlements import Settlement

_log = get_logger("client")


class Settler:
    """Leaves the counting of attempts to whoever holds the message. No method may block."""

    group_size = 1
    """The most messages that share a transaction. Above 1, the handler must know `call_groups`."""

    def __init__(self) -> None:
        self._conflicts = ConflictRetries()

    def returned(self, message: Message, result: object) -> Settlement:
        """The handler has returned. Raises `UsageError` if `result` is work that has not run."""
        if result is not None:
            handling.check_result(result)
        return settlements.ACK

    def raised(
        self, message: Message, error: BaseException, failure: HandlerFailure
    ) -> Settlement | None:
        """The handler has raised `error`, which is raised again if it ends the receiver.

        None: the message keeps its place in the queue, and all handlers pause.
        """
        if failure is HandlerFailure.ALREADY_DONE:
            return settlements.ACK
        if failure is HandlerFailure.RECEIVER:
            raise error
        if failure is HandlerFailure.OUTAGE:
            return None
        if failure is HandlerFailure.CONFLICT and (retry := self._conflicts.retry(message)):
            return retry
        _log.warning("a handler failed", **handling.names_of(message), exc_info=error)
        return settlements.nack()

    def timed_out(self, message: Message) -> Settlement:
        """The call has outlasted its timeout, and may still be running. This is called in the
        client's event loop, and returns a nack or a release."""
        return settlements.nack()

    def paused(self, until: float) -> None:
        """All handlers pause until this time of the monotonic clock."""
