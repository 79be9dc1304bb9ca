"""What follows a failed call, for each error, kind of handler and history."""

from __future__ import annotations

import sqlite3

import pytest

from ciphermq.client.receiving.calls.handling import HandlerFailure
from ciphermq.client.receiving.settlements import nack, reject, release
from ciphermq.database import failures
from ciphermq.errors import AlreadyDone, BatchTooOld, InboxError, OutboxFull, Requeue
from ciphermq.protocol.retry_policy import RetryPolicy
from ciphermq.service.call_slots import NoConnection
from ciphermq.service.database import is_unavailable
from ciphermq.service.failure_policy import (
    CallCancelled,
    Cause,
    FailedCall,
    RollBack,
    cause_of,
    verdict,
)
from ciphermq.service.handlers import ReturnsCoroutine

LOCKED = sqlite3.OperationalError("database is locked")
LOCKED.sqlite_errorcode = sqlite3.SQLITE_BUSY
CLAIMED = {"has_transaction": False}
LATE = CLAIMED | {"is_late": True, "holds_claim": True}


@pytest.mark.parametrize(
    ("error", "facts", "cause"),
    [
        (ValueError(), {}, Cause.UNCERTAIN),
        (ValueError(), {"diagnosis": HandlerFailure.MESSAGE}, Cause.MESSAGE),
        (ValueError(), {"diagnosis": HandlerFailure.CONFLICT}, Cause.CONFLICT),
        (ValueError(), {"diagnosis": HandlerFailure.OUTAGE}, Cause.DATABASE_OUTAGE),
        (InboxError(""), {"diagnosis": HandlerFailure.RECEIVER}, Cause.RECEIVER),
        (LOCKED, {}, Cause.DATABASE_OUTAGE),
        (LOCKED, CLAIMED, Cause.MESSAGE),
        (LOCKED, {"requested": nack()}, Cause.MESSAGE),
        (Requeue(""), {}, Cause.OTHER_OUTAGE),
        (Requeue(""), CLAIMED, Cause.OTHER_OUTAGE),
        (Requeue(""), {"was_handled": False}, Cause.DATABASE_OUTAGE),
        (ExceptionGroup("", [Requeue(""), LOCKED]), {}, Cause.DATABASE_OUTAGE),
        (ExceptionGroup("", [Requeue(""), ValueError()]), CLAIMED, Cause.MESSAGE),
        (OutboxFull(""), {}, Cause.OTHER_OUTAGE),
        (OutboxFull(""), CLAIMED, Cause.MESSAGE),
        (AlreadyDone(""), {}, Cause.ALREADY_DONE),
        (BatchTooOld(""), {"was_handled": False}, Cause.REFUSED),
        (BatchTooOld(""), {}, Cause.UNCERTAIN),
        (NoConnection(OSError()), {}, Cause.NO_CONNECTION),
        (ReturnsCoroutine(""), {}, Cause.IS_ASYNC),
        (ValueError(), {"is_late": True}, Cause.TIMEOUT),
        (ValueError(), LATE, Cause.MESSAGE),
        (ValueError(), LATE | {"holds_claim": False}, Cause.TIMEOUT),
        (Requeue(""), LATE, Cause.MESSAGE),
        (RollBack(), LATE | {"requested": reject("mine")}, Cause.MESSAGE),
        (CallCancelled(""), LATE, Cause.TIMEOUT),
        (CallCancelled(""), CLAIMED, Cause.OTHER_OUTAGE),
    ],
)
def test_an_error_has_the_same_cause_inside_and_outside_an_except_block(error, facts, cause):
    for context in (Requeue("an earlier outage"), None):
        error.__context__ = context
        assert cause_of(FailedCall(error, **facts)) is cause


@pytest.mark.parametrize(
    ("facts", "failures", "has_backoff", "expected"),
    [
        ({}, 0, False, (release(1), True)),
        ({}, 1, False, (release(2), True)),
        ({}, 1, True, (release(200), True)),
        ({}, 2, True, (reject("tries"), True)),
        ({"requested": nack(7)}, 0, True, (release(7), True)),
        ({"requested": nack(7)}, 2, True, (reject("tries"), True)),
        ({"requested": release(7)}, 2, True, (release(7), False)),
        ({"requested": reject("mine")}, 0, True, (reject("mine"), False)),
        (LATE | {"requested": release(7)}, 0, True, (release(7), True)),
        (LATE | {"requested": release()}, 0, True, (release(100), True)),
    ],
)
def test_the_history_decides_between_a_pause_and_a_rejection(
    facts, failures, has_backoff, expected
):
    request = FailedCall(ValueError(), **facts).request
    backoff = (lambda failures: 100 * failures) if has_backoff else None
    assert verdict(request, failures, RetryPolicy("billing", 3), backoff) == expected


def test_a_conclusive_error_is_not_taken_for_the_outage_during_which_it_was_raised():
    error = InboxError("the password is wrong")
    error.__context__ = LOCKED
    assert is_unavailable(error)
    assert not is_unavailable(failures.conclusive(error))
