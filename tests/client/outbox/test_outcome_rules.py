"""The Outbox's decisions on receipts, cancellations and states, as tables of cases."""

from __future__ import annotations

import pytest

from ciphermq.client.outbox.outcomes.cancellations import CancellableCopy, CopyKind, decide_entries
from ciphermq.client.outbox.outcomes.message_states import (
    AnsweredCopy,
    FailedCopy,
    MessageCopies,
    MessageState,
    OwedCopy,
    state_of,
)
from ciphermq.client.outbox.outcomes.receipt_rows import (
    BlockerEntry,
    FailedEntry,
    NamedRows,
    OwedRow,
    StoredRejection,
)
from ciphermq.client.outbox.outcomes.receipt_rules import ReceiptReport, decide, is_trusted
from ciphermq.client.sending.sealing import Route
from ciphermq.protocol.receipt import Receipt, ranges_of

NOW = 1_800_000_000_000
TEN_MINUTES = 600_000
BASE, OTHER_BASE = b"a" * 14 + bytes(2), b"b" * 14 + bytes(2)
RECEIPT_ID = b"this receipt"
BOB, CAROL, BOBS_JOBS, SHARED, UNKNOWN = range(1, 6)
ROUTES = {
    BOB: Route("bob"),
    CAROL: Route("carol"),
    BOBS_JOBS: Route("bob", "", "jobs"),
    SHARED: Route(["bob", "carol"], "", "shared"),
}
RESTORED = {"resend_cut_off_ms": NOW + 1, "resent_at_ms": NOW}
"""The marks of a `resend` that has run after the receipts below were signed."""


def receipt(done=0, rejected=0, *, queue="bob", at_ms=NOW, reached_ms=NOW):
    ranges = (*ranges_of(BASE, done, done=True), *ranges_of(BASE, rejected, done=False))
    ranges += tuple(ranges_of(OTHER_BASE, 0b100, done=True))  # no row has this message
    return ReceiptReport.of(Receipt(b"", at_ms, reached_ms, "alice", "bob", queue, ranges))


def owed(bits=1, route=BOB, *, base=BASE, due_ms=0):
    return OwedRow(1, route, base, bits, messages=3, bitmap_size=1, due_ms=due_ms)


def failed(bits=1, route=BOB, *, is_cancelled=False):
    return FailedEntry(2, route, BASE, bits, is_cancelled)


CANCELLED = failed(is_cancelled=True)

# --- receipts -----------------------------------------------------------------------------------

ANSWERS = {
    "done": (receipt(done=1), NamedRows([owed()]), [(1, 1, 0, 0)]),
    "rejected": (receipt(rejected=1), NamedRows([owed()]), [(1, 0, 1, 0)]),
    "part of a row": (receipt(0b001, 0b100), NamedRows([owed(0b111)]), [(1, 0b001, 0b100, 0b010)]),
    "both done and rejected": (receipt(1, 1), NamedRows([owed()]), [(1, 1, 0, 0)]),
    "settled before": (receipt(done=0b01), NamedRows([owed(0b10)]), []),
    "beyond the row": (receipt(done=0b11), NamedRows([owed(0b01)]), [(1, 1, 0, 0)]),
    "another receiver's copy": (receipt(done=1), NamedRows([owed(route=CAROL)]), []),
    "another queue's copy": (receipt(done=1), NamedRows([owed(route=BOBS_JOBS)]), []),
    "an unknown route": (receipt(done=1), NamedRows([owed(route=UNKNOWN)]), []),
    "a shared queue": (receipt(1, queue="shared"), NamedRows([owed(route=SHARED)]), [(1, 1, 0, 0)]),
    "done after failing": (receipt(done=1), NamedRows(failed=[failed()]), [(2, 1, 0, 0)]),
    "rejected after failing": (receipt(rejected=1), NamedRows(failed=[failed()]), [(2, 0, 1, 0)]),
    "another receiver's failure": (receipt(done=1), NamedRows(failed=[failed(route=CAROL)]), []),
    "done after cancelling": (receipt(done=1), NamedRows(failed=[CANCELLED]), [(2, 1, 0, 0)]),
    "rejected after cancelling": (receipt(rejected=1), NamedRows(failed=[CANCELLED]), []),
    "rejected after cancelling and resending": (
        receipt(rejected=1),
        NamedRows([owed()], [CANCELLED]),
        [(1, 0, 1, 0), (2, 0, 1, 0)],
    ),
    "rejected after cancelling, while other copies wait": (
        receipt(rejected=1),
        NamedRows([owed(route=CAROL), owed(base=OTHER_BASE)], [CANCELLED]),
        [],
    ),
    "rejected by a new receipt after a retry": (
        receipt(rejected=1),
        NamedRows([owed()], rejections=[StoredRejection(BASE, b"", b"earlier")]),
        [(1, 0, 1, 0)],
    ),
    "rejected by the same receipt after a retry": (
        receipt(done=0b10, rejected=0b01),
        NamedRows([owed(0b11)], rejections=[StoredRejection(BASE, b"", RECEIPT_ID)]),
        [(1, 0b10, 0, 0b01)],
    ),
    "from before a restore": (receipt(done=1), NamedRows([owed()], [failed()], **RESTORED), []),
}
"""A receipt, the stored rows, and for each answered row: its `seq`, and its messages that are done,
are rejected, and remain.
"""


@pytest.mark.parametrize(("report", "found", "expected"), ANSWERS.values(), ids=ANSWERS)
def test_a_receipt_settles_only_its_own_copies(report, found, expected):
    decision = decide(report, RECEIPT_ID, found, {}, ROUTES, NOW)
    answers = [(it.row.seq, it.done, it.rejected, it.remaining) for it in decision.answered]
    assert answers == expected
    assert decision.settled == sum(
        (done | rejected).bit_count() for _, done, rejected, _ in answers
    )


@pytest.mark.parametrize(
    ("report", "marks", "expected"),
    [
        (receipt(), {}, True),
        (receipt(), RESTORED, False),
        (receipt(reached_ms=NOW + 1), RESTORED, True),
        (receipt(at_ms=NOW + TEN_MINUTES), RESTORED, False),
        (receipt(at_ms=NOW + TEN_MINUTES + 1), RESTORED, True),
        (receipt(at_ms=2 * NOW), {"resend_cut_off_ms": NOW + 1}, False),
    ],
)
def test_after_a_resend_only_a_certainly_later_receipt_is_trusted(report, marks, expected):
    assert is_trusted(report.said, NamedRows(**marks)) is expected


CAROL_ALONE = ROUTES | {UNKNOWN: Route("carol", "", "shared")}
REDRIVES = {
    "the same receiver": (receipt(done=0b101), ("bob", "bob"), ROUTES, [0b001]),
    "rejected again": (receipt(rejected=1), ("bob", "bob"), ROUTES, []),
    "another message": (receipt(done=0b100), ("bob", "bob"), ROUTES, []),
    "another receiver": (receipt(done=1), ("carol", "carol"), ROUTES, []),
    "another queue": (receipt(done=1), ("jobs", "bob"), ROUTES, []),
    "a damaged rejection": (receipt(done=1), None, ROUTES, []),
    "a shared queue": (receipt(1, queue="shared"), ("shared", "carol"), ROUTES, [1]),
    "a queue not always shared": (receipt(1, queue="shared"), ("shared", "carol"), CAROL_ALONE, []),
    "a rejecter without a route": (receipt(1, queue="shared"), ("shared", "dave"), ROUTES, []),
}
"""A receipt, who has rejected the first two messages, the routes, and the overruled messages."""


@pytest.mark.parametrize("marks", [{}, RESTORED], ids=["trusted", "untrusted"])
@pytest.mark.parametrize(("report", "who", "routes", "expected"), REDRIVES.values(), ids=REDRIVES)
def test_done_overrules_only_a_rejection_of_the_same_delivery(report, who, routes, expected, marks):
    found = NamedRows(rejections=[StoredRejection(BASE, b"\x03", b"earlier")], **marks)
    decision = decide(report, RECEIPT_ID, found, {b"earlier": who} if who else {}, routes, NOW)
    assert [each.done for each in decision.redriven] == expected
    assert (decision.is_trusted, decision.settled) == (
        (False, 0) if marks else (True, len(expected))
    )


BLOCKER, CAROLS_BLOCKER = BlockerEntry(3, BOB, BASE), BlockerEntry(4, CAROL, BASE)
BLOCKERS = {
    "done": (receipt(done=1), NamedRows([owed()], blockers=[BLOCKER, CAROLS_BLOCKER]), [BLOCKER]),
    "rejected": (receipt(rejected=1), NamedRows([owed()], blockers=[BLOCKER]), []),
    "done after a redrive": (receipt(done=1), NamedRows(blockers=[BLOCKER]), [BLOCKER]),
    "another receiver's": (receipt(done=1), NamedRows([owed()], blockers=[CAROLS_BLOCKER]), []),
    "from before a restore": (receipt(done=1), NamedRows(blockers=[BLOCKER], **RESTORED), []),
    "its row is locked": (receipt(done=1), NamedRows(blockers=[BLOCKER], has_locked_rows=True), []),
    "another row is locked": (
        receipt(done=1),
        NamedRows([owed()], blockers=[BLOCKER], has_locked_rows=True),
        [BLOCKER],
    ),
}
"""A receipt, the stored rows, and the blockers that end."""


@pytest.mark.parametrize(("report", "found", "ended"), BLOCKERS.values(), ids=BLOCKERS)
def test_only_done_ends_a_blocker(report, found, ended):
    decision = decide(report, RECEIPT_ID, found, {}, ROUTES, NOW)
    assert list(decision.ended_blockers.values()) == ended
    assert decision.blocker_routes == [BOB] * (BLOCKER in found.blockers)


@pytest.mark.parametrize(
    ("due_times", "marks", "expected"),
    [([], {}, 0), ([NOW - 1, NOW, NOW + 1], {}, NOW), ([NOW + 1], {}, 0), ([NOW], RESTORED, 0)],
)
def test_a_receipt_shows_the_latest_due_time_that_has_passed(due_times, marks, expected):
    found = NamedRows([owed(due_ms=each) for each in due_times], **marks)
    assert decide(receipt(done=1), RECEIPT_ID, found, {}, ROUTES, NOW).due_ms == expected


# --- cancellations ------------------------------------------------------------------------------

UNSENT = CancellableCopy(CopyKind.WAITING, BOB, 0b011, was_sent=False)
SENT = UNSENT._replace(was_sent=True)
CANCELLATIONS = {
    "not sent": (0b110, [UNSENT], {}, [(BOB, 0b010, 0)]),
    "sent": (0b011, [SENT], {}, [(BOB, 0b011, 0b011)]),
    "ended before": (0b100, [SENT], {}, []),
    "a stopped job": (0b011, [SENT], {BOB: 0b001}, [(BOB, 0b011, 0b010)]),
    "two routes": (1, [SENT, SENT._replace(route=CAROL)], {BOB: 1}, [(BOB, 1, 0), (CAROL, 1, 1)]),
    "a row with a blocker": (
        1,
        [UNSENT, CancellableCopy(CopyKind.BLOCKER, BOB, 1, True)],
        {},
        [(BOB, 1, 0)],
    ),
    "waiting and rejected": (
        0b111,
        [UNSENT, CancellableCopy(CopyKind.REJECTED, BOB, 0b110, True)],
        {},
        [(BOB, 0b011, 0), (BOB, 0b100, 0b100)],
    ),
}
"""The wanted messages, their copies, the stopped jobs, and for each new entry: its route, its
messages, and those of them that may still arrive.
"""


@pytest.mark.parametrize("case", CANCELLATIONS)
def test_a_message_is_cancelled_once_on_each_route(case):
    wanted, copies, stopped, expected = CANCELLATIONS[case]
    assert decide_entries(wanted, copies, stopped) == expected


# --- states -------------------------------------------------------------------------------------

DONE, REJECTED = AnsweredCopy(True, b"done"), AnsweredCopy(False, b"rejected")
LATE = FailedCopy("no-receipt", "too late")
STATES = {
    "no copy": (MessageCopies(), MessageState("id", "unknown")),
    "not sent": (
        MessageCopies([OwedCopy(("carol", "bob"))]),
        MessageState("id", "waiting", owing=("bob", "carol")),
    ),
    "owed outweighs all else": (
        MessageCopies([OwedCopy(("bob",)), OwedCopy(("bob",), 2)], [LATE], [REJECTED]),
        MessageState("id", "sent", 2, ("bob",), (b"rejected",)),
    ),
    "failed outweighs answers": (
        MessageCopies(failed=[LATE, FailedCopy("cancelled", "")], answered=[REJECTED]),
        MessageState("id", "failed", receipts=(b"rejected",), code="no-receipt", detail="too late"),
    ),
    "rejected outweighs done": (
        MessageCopies(answered=[DONE, REJECTED]),
        MessageState("id", "rejected", receipts=(b"done", b"rejected")),
    ),
    "one receipt for two copies": (
        MessageCopies(answered=[DONE, DONE]),
        MessageState("id", "done", receipts=(b"done",)),
    ),
    "no signed receipt": (MessageCopies(answered=[AnsweredCopy(True)]), MessageState("id", "done")),
}


@pytest.mark.parametrize(("copies", "expected"), STATES.values(), ids=STATES)
def test_the_copy_that_is_furthest_from_done_decides_the_state(copies, expected):
    assert state_of("id", copies) == expected


def test_a_held_copy_is_explained():
    state = state_of("id", MessageCopies([OwedCopy(("bob",)), OwedCopy(("carol",), is_held=True)]))
    assert (state.status, "earlier messages of its key" in state.detail) == ("waiting", True)
