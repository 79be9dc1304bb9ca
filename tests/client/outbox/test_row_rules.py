"""The Outbox's decisions on pauses, blockers and blocked keys, as tables of cases."""

from __future__ import annotations

import pytest

from ciphermq._common import limits
from ciphermq.client.outbox import row_states
from ciphermq.client.outbox.order.key_blockers import LoneBlocker, ReportedOutcome, has_ended
from ciphermq.client.outbox.paused_rows import NoticedRow, Postponement, postponement
from ciphermq.client.outbox.resending import Receipts
from ciphermq.client.outbox.status import KeyHead
from ciphermq.protocol.pause_notice import PauseNotice

BASE, OTHER_BASE = b"a" * 14 + bytes(2), b"b" * 14 + bytes(2)

# --- pause notices ------------------------------------------------------------------------------

POLICY = Receipts(resend_after=60)
WAIT = 60_000
SENT_AT = 1_800_000_000_000
PAUSE_END = SENT_AT + 100_000
UNTIL = PAUSE_END + 100_000
LONGEST = limits.MAX_REQUEUE_DELAY * 1000

SENT = NoticedRow(
    1, BASE, route=1, messages=1, attempts=1, due_ms=0, sent_ms=SENT_AT, again_ms=SENT_AT + WAIT
)
PAUSED = SENT._replace(again_ms=PAUSE_END + WAIT)


def notice(until_ms=UNTIL, *, is_busy=False):
    return PauseNotice({BASE: until_ms}, is_busy=is_busy)


PAUSES = {
    "the first pause": (SENT, notice(), SENT_AT, (UNTIL + WAIT, True)),
    "a punctual retry": (PAUSED, notice(), PAUSE_END + WAIT // 2, (UNTIL + WAIT, False)),
    "a late retry": (PAUSED, notice(), PAUSE_END + WAIT // 2 + 1, (UNTIL + WAIT, True)),
    "a busy receiver": (PAUSED, notice(is_busy=True), PAUSE_END, (UNTIL + WAIT, True)),
    "the third attempt's back-off": (
        SENT._replace(attempts=3, again_ms=SENT_AT + 4 * WAIT),
        notice(),
        SENT_AT,
        (UNTIL + 4 * WAIT, True),
    ),
    "too long": (SENT, notice(SENT_AT + 2 * LONGEST), SENT_AT, (SENT_AT + LONGEST + WAIT, True)),
    "replayed": (PAUSED, notice(PAUSE_END), SENT_AT, None),
    "over before the last sending": (SENT, notice(SENT_AT - 1), SENT_AT - 2, None),
    "not alone in its row": (SENT._replace(messages=2), notice(), SENT_AT, None),
    "marked for resending": (SENT._replace(again_ms=row_states.TO_SEND), notice(), SENT_AT, None),
    "lost": (SENT._replace(again_ms=row_states.LOST), notice(), SENT_AT, None),
    "held": (SENT._replace(again_ms=row_states.HELD), notice(), SENT_AT, None),
}


@pytest.mark.parametrize(("row", "said", "signed_ms", "expected"), PAUSES.values(), ids=PAUSES)
def test_a_notice_postpones_only_a_sent_row_and_only_forwards(row, said, signed_ms, expected):
    assert postponement(row, said, signed_ms, POLICY) == (expected and Postponement(*expected))


# --- blockers -----------------------------------------------------------------------------------


def blocker(receivers="bob", queue="", cancellations=0):
    return LoneBlocker.from_row((1, BASE, receivers, queue, cancellations, 1))


def outcome(*, is_done=True, receiver="bob", queue="bob", base=BASE):
    return ReportedOutcome(base, queue, receiver, is_done)


BLOCKERS = {
    "no receipt": (blocker(), [], False),
    "done": (blocker(), [outcome()], True),
    "rejected": (blocker(), [outcome(is_done=False)], False),
    "done, but a rejection is left": (blocker(), [outcome(), outcome(is_done=False)], False),
    "rejected, then cancelled": (blocker(cancellations=1), [outcome(is_done=False)], True),
    "another message is done": (blocker(), [outcome(base=OTHER_BASE)], False),
    "another receiver is done": (blocker(), [outcome(receiver="carol")], False),
    "done in another queue": (blocker(queue="jobs"), [outcome()], False),
    "done by one of a queue's receivers": (
        blocker("bob,carol", "jobs"),
        [outcome(receiver="carol", queue="jobs")],
        True,
    ),
}


@pytest.mark.parametrize(("lone_blocker", "outcomes", "expected"), BLOCKERS.values(), ids=BLOCKERS)
def test_a_blocker_ends_when_its_message_is_done_or_cancelled(lone_blocker, outcomes, expected):
    assert has_ended(lone_blocker, outcomes) is expected


# --- the first message of a blocked key ---------------------------------------------------------


@pytest.mark.parametrize(
    ("attempts", "receipts", "failures", "done", "expected"),
    [
        (1, row_states.RECEIPTS_STAGED, 0, 1, "staged"),
        (0, row_states.RECEIPTS_HELD, 0, None, "waiting"),
        (0, 1, 0, None, "waiting"),
        (2, 1, 0, None, "sent"),
        (1, 1, 1, 0, "sent"),
        (None, None, 1, 0, "failed"),
        (None, None, 0, 0, "rejected"),
        (None, None, 0, None, "rejected"),
        (None, None, 0, 1, "done"),
    ],
)
def test_a_blocked_key_shows_its_first_messages_status(
    attempts, receipts, failures, done, expected
):
    assert KeyHead.from_row(("bob", "", attempts, receipts, failures, done)).status == expected
