"""Turns the result, the error or the timeout of a handler's call into a settlement.

A scheduler gets one `Settler` when it is made, and applies what that decides. `Receiver.run` uses
this class as it is, and a `Service` uses a subclass.
"""

from __future__ import annotations

import math
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving import settlements
from ciphermq.client.receiving.calls import handling
from ciphermq.client.receiving.calls.conflicts import ConflictRetries
from ciphermq.client.receiving.calls.handling import HandlerFailure
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.settlements import Settlement
from ciphermq.protocol.retry_policy import RetryPolicy

_REMEMBERED_FAILURES: Final = 4096

_log = get_logger("client")


class Settler:
    """Leaves the counting of attempts to whoever holds the message. No method may block."""

    group_size = 1
    """The most messages that share a transaction. Above 1, the handler must know `call_groups`."""
    shares_backlog = False
    """Whether other consumers get the messages that wait behind slow calls (`backlog_sharing`)."""

    def __init__(self) -> None:
        self._conflicts = ConflictRetries()
        self._failed: dict[str, None] = {}
        """The ids of the messages that have failed here lately, oldest first."""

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
        log = _log.error if self._note_failure(message) else _log.warning
        log("a handler failed", **handling.names_of(message), exc_info=error)
        return settlements.nack()

    def log_timeout(self, message: Message, timeout: float) -> None:
        """Log that the call has outlasted its timeout."""
        fields = handling.names_of(message) | {"handler_timeout": timeout}
        if self._note_failure(message):
            error = TimeoutError(f"the handler of {message.queue} took more than {timeout:g} s")
            _log.error("a handler has timed out", **fields, exc_info=error)
        else:
            _log.warning("a handler has timed out", **fields)

    def timed_out(self, message: Message) -> Settlement:
        """The call has outlasted its timeout, and may still be running. This is called in the
        client's event loop, and returns a nack or a release."""
        return settlements.nack()

    def beginning(self, message: Message) -> float:
        """When the call's timeout begins, on the monotonic clock, if that is later than the call.
        A time in the future means that the call still waits to begin."""
        return -math.inf

    def longest_pause(self) -> float:
        """The most seconds of the pause that begins now."""
        return math.inf

    def paused(self, until: float) -> None:
        """All handlers pause until this time of the monotonic clock."""

    def _note_failure(self, message: Message) -> bool:
        """Return whether this is the message's first failure here, or may be its last. Those are
        logged as errors, which an error tracker shows."""
        is_first = message.id not in self._failed
        self._failed[message.id] = None
        if len(self._failed) > _REMEMBERED_FAILURES:
            del self._failed[next(iter(self._failed))]
        return is_first or self._may_be_last(message)

    def _may_be_last(self, message: Message) -> bool:
        """The broker doesn't say how many of the earlier deliveries were attempts."""
        policy = RetryPolicy(message.queue, message.origin.max_tries)
        return policy.is_exhausted(message.redeliveries + 1)
