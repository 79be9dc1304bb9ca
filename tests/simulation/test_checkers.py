"""Each checker reports the record of a run that breaks its promise, and no other checker does."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import replace

import pytest

from simulation import checkers
from simulation.checkers import Checker, violations
from simulation.ledger import Handled, Ledger


def sound_ledger() -> Ledger:
    ledger = Ledger()
    for _ in range(2):
        sent = ledger.new("alice", ("bob",), 8, "one stream")
        sent.outcome = "confirmed"
        ledger.handled.append(Handled("bob", "bob", "alice", sent.payload, sent.headers, at=1))
    return ledger


def also_handled(**changes: object) -> Callable[[Ledger], object]:
    return lambda ledger: ledger.handled.append(replace(ledger.handled[1], **changes))  # type: ignore[arg-type]


def first_sent(name: str, value: object) -> Callable[[Ledger], object]:
    return lambda ledger: setattr(ledger.sent[0], name, value)


def confirm_after_revocation(ledger: Ledger) -> None:
    ledger.sent[0].after_revocation = True
    ledger.batch_ids[0] = bytes(16)


BREACHES: list[tuple[Checker, Callable[[Ledger], object]]] = [
    (checkers.a_confirmed_message_is_not_lost, lambda ledger: ledger.handled.pop()),
    (checkers.each_effect_happens_once_with_an_inbox, also_handled()),
    (checkers.order_holds_for_one_sender_queue_and_consumer, lambda run: run.handled.reverse()),
    (checkers.only_what_was_sent_there_is_delivered, also_handled(payload=b"forged")),
    (checkers.only_what_was_sent_there_is_delivered, also_handled(queue="dave")),
    (checkers.only_what_was_sent_there_is_delivered, also_handled(receiver="dave", sender="eve")),
    (
        checkers.the_broker_sees_no_plaintext,
        lambda ledger: ledger.seen_by_broker.append(ledger.sent[0].payload),
    ),
    (
        checkers.the_broker_sees_no_plaintext,
        lambda ledger: ledger.seen_by_broker.append(
            hashlib.sha256(ledger.sent[0].payload).digest()
        ),
    ),
    (checkers.a_message_that_was_not_stored_never_arrives, first_sent("outcome", "not stored")),
    (
        checkers.a_returned_batch_is_in_no_queue,
        lambda ledger: ledger.delivered_though_returned.append(bytes(16)),
    ),
    (checkers.a_delayed_message_is_not_early, first_sent("due", 2)),
    (
        checkers.a_reply_answers_its_request,
        lambda ledger: ledger.replies.append((ledger.sent[0], "bob", b"another answer")),
    ),
    (checkers.a_removed_member_opens_nothing_new, first_sent("excluded", "bob")),
    (checkers.a_revoked_client_is_shut_out, confirm_after_revocation),
    (checkers.everything_drains_once_the_faults_stop, lambda run: run.left_over.append("bob")),
    (checkers.only_documented_errors_are_raised, lambda ledger: ledger.errors.append("KeyError")),
]


def test_every_checker_has_a_breach() -> None:
    every = {*checkers.WITH_ANY_BROKER, *checkers.WITH_AN_HONEST_BROKER}
    assert {checker for checker, _ in BREACHES} == every


@pytest.mark.parametrize(("checker", "breach"), BREACHES)
def test_a_breach_is_reported(checker: Checker, breach: Callable[[Ledger], object]) -> None:
    ledger = sound_ledger()
    assert violations(ledger, hostile=False) == []
    breach(ledger)
    assert [each.promise for each in violations(ledger, hostile=False)] == [checker.__name__]
