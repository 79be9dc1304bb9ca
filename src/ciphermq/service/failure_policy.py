"""Decides what follows a handler's call that has not succeeded. This module does no I/O.

`cause_of` says whose fault the failure is. Only a message's own failure can use an attempt, and
`verdict` then decides from the message's history when it is due again, or that it is rejected.
These are two steps because the history is in the database, which may be the failure's cause.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import NamedTuple

from ciphermq.client.receiving import settlements
from ciphermq.client.receiving.calls.handling import HandlerFailure, failure_of
from ciphermq.client.receiving.settlements import Disposition, Settlement
from ciphermq.errors import BatchTooOld, CertificateError, DuplicateConflict, OutboxFull, Requeue
from ciphermq.protocol.retry_policy import Reject, RetryPolicy
from ciphermq.service.call_slots import NoConnection
from ciphermq.service.handlers import ReturnsCoroutine


class RollBack(Exception):
    """Raised to roll a handler's transaction back although the handler has not failed, for example
    because it has nacked or rejected its message.
    """


class CallCancelled(Exception):
    """The service has cancelled an async handler with `transaction=False`."""


class Cause(enum.Enum):
    """Why a call has not succeeded."""

    MESSAGE = enum.auto()
    """The handler has failed on this message, or has nacked, released or rejected it."""
    TIMEOUT = enum.auto()
    """The call has timed out, and how it has ended afterwards doesn't count."""
    IS_ASYNC = enum.auto()
    """The handler has returned a coroutine, so the call must be repeated in the event loop."""
    REFUSED = enum.auto()
    """The Inbox refuses the message, which is too old or reuses an id."""
    ALREADY_DONE = enum.auto()
    CONFLICT = enum.auto()
    """The database asks for the transaction to be repeated."""
    NO_CONNECTION = enum.auto()
    DATABASE_OUTAGE = enum.auto()
    OTHER_OUTAGE = enum.auto()
    """The handler has raised `Requeue`, or it can send no message now."""
    RECEIVER = enum.auto()
    """The receiver can't go on, for example because its Inbox has failed."""
    UNCERTAIN = enum.auto()
    """Only the database can tell. Ask it, and pass the answer as `FailedCall.diagnosis`."""


class FailedCall(NamedTuple):
    """The facts about a call that has ended with `error`."""

    error: Exception
    has_transaction: bool = True
    was_handled: bool = True
    """Whether the call got as far as the handler's function."""
    requested: Settlement | None = None
    """The nack, release or reject that the handler has asked for, if any."""
    is_late: bool = False
    """Whether the call had timed out before it ended."""
    holds_claim: bool = False
    """Whether a late call still holds its claim, so that no other call has begun meanwhile."""
    diagnosis: HandlerFailure | None = None

    @property
    def request(self) -> Settlement:
        """The settlement that the call asks for. A late call always uses an attempt."""
        requested = self.requested or settlements.nack()
        if self.is_late and requested.action is Disposition.RELEASE:
            return settlements.nack(requested.delay or None)
        return requested

    @property
    def handler_error(self) -> Exception | None:
        """The error to report, or None if the service has raised it only to end the call."""
        return None if isinstance(self.error, RollBack | CallCancelled) else self.error


class FailureVerdict(NamedTuple):
    """The decision on a message after its own failure."""

    settlement: Settlement
    """A rejection, or a release whose delay says when the next attempt is due."""
    uses_attempt: bool


def cause_of(call: FailedCall) -> Cause:
    """Return why a call has not succeeded."""
    error = call.error
    if isinstance(error, ReturnsCoroutine):
        return Cause.IS_ASYNC
    if isinstance(error, NoConnection) and call.has_transaction:
        return Cause.NO_CONNECTION
    if call.is_late:
        has_outcome = call.requested is not None or call.handler_error is not None
        return Cause.MESSAGE if has_outcome and call.holds_claim else Cause.TIMEOUT
    if not call.has_transaction:
        # No rollback undoes what such a handler has done, so its retries must be limited. Even a
        # deadlock or a locked database therefore uses an attempt.
        return Cause.OTHER_OUTAGE if _is_only(error, Requeue, CallCancelled) else Cause.MESSAGE
    if isinstance(error, DuplicateConflict | BatchTooOld) and not call.was_handled:
        return Cause.REFUSED
    return Cause.MESSAGE if call.requested else _cause_in_transaction(call)


def _cause_in_transaction(call: FailedCall) -> Cause:
    failure = call.diagnosis or failure_of(call.error)
    if failure is HandlerFailure.ALREADY_DONE:
        return Cause.ALREADY_DONE
    if failure is HandlerFailure.OUTAGE or isinstance(call.error, OutboxFull | CertificateError):
        is_other = call.was_handled and _is_only(call.error, Requeue, OutboxFull, CertificateError)
        return Cause.OTHER_OUTAGE if is_other else Cause.DATABASE_OUTAGE
    if call.diagnosis is None:
        return Cause.UNCERTAIN
    if failure is HandlerFailure.CONFLICT:
        return Cause.CONFLICT
    return Cause.RECEIVER if failure is HandlerFailure.RECEIVER else Cause.MESSAGE


def _is_only(error: Exception, *kinds: type[Exception]) -> bool:
    if isinstance(error, ExceptionGroup):
        return all(_is_only(each, *kinds) for each in error.exceptions)
    return isinstance(error, kinds)


def verdict(
    request: Settlement,
    earlier_failures: int,
    policy: RetryPolicy,
    pause_after: Callable[[int], float] | None = None,
) -> FailureVerdict:
    """Decide on a message's own failure. `pause_after` is the handler's `backoff`, if any."""
    if request.action is not Disposition.NACK:
        return FailureVerdict(request, uses_attempt=False)
    failures = earlier_failures + 1
    decision = policy.after(failures, request.delay)
    if isinstance(decision, Reject):
        return FailureVerdict(settlements.reject(decision.reason), uses_attempt=True)
    pause = decision.delay
    if pause_after is not None and request.delay is None:
        pause = pause_after(failures)
    return FailureVerdict(settlements.release(pause), uses_attempt=True)
