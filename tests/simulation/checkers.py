"""The promises that every run can break. Those of a feature are in its module."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from simulation import features
from simulation.ledger import Handled, Ledger, Sent
from simulation.plaintext import leaks
from simulation.promises import (
    WITH_AN_HONEST_BROKER,
    WITH_ANY_BROKER,
    Checker,
    breach_of,
    with_an_honest_broker,
    with_any_broker,
)


class Violation(NamedTuple):
    """A broken promise."""

    promise: str
    how: str


def violations(ledger: Ledger, *, hostile: bool) -> list[Violation]:
    """The first violation of each promise that holds with such a broker."""
    features.modules()  # they declare their checkers
    excused = {each.promise for each in ledger.excuses}
    checkers = {*WITH_ANY_BROKER, *(() if hostile else WITH_AN_HONEST_BROKER)} - excused
    found = ((checker.__name__, next(checker(ledger), None)) for checker in checkers)
    broken = [Violation(promise, how) for promise, how in found if how is not None]
    # An unexpected error ends a run, and so is the cause of the other violations.
    first = only_documented_errors_are_raised.__name__
    return sorted(broken, key=lambda each: (each.promise != first, each.promise))


def arrivals(ledger: Ledger, promise: Checker | None = None) -> Iterator[tuple[Sent, Handled]]:
    """What was handled, in order, with its origin; without what is excused from `promise`."""
    for handled in ledger.handled:
        sent = ledger.origin(handled.payload)
        if sent is not None and not (promise and sent.is_excused(promise, handled.queue)):
            yield sent, handled


@with_an_honest_broker
def a_confirmed_message_is_not_lost(ledger: Ledger) -> Iterator[str]:
    """A message that was confirmed, or committed to an Outbox, is handled in each of its queues."""
    if ledger.left_over:
        return  # it may still be on its way
    arrived = {(sent.number, handled.queue) for sent, handled in arrivals(ledger)}
    for sent in ledger.sent:
        for queue in sent.queues if sent.outcome == "confirmed" else ():
            excused = sent.is_excused(a_confirmed_message_is_not_lost, queue)
            if not excused and (sent.number, queue) not in arrived:
                yield f"{sent} was never handled from {queue}"


@with_any_broker
def each_effect_happens_once_with_an_inbox(ledger: Ledger) -> Iterator[str]:
    """An effect happens once for each Inbox and queue, whatever the broker does."""
    counts = Counter(
        (sent.number, each.receiver, each.queue)
        for sent, each in arrivals(ledger, each_effect_happens_once_with_an_inbox)
    )
    for (number, receiver, _), count in counts.items():
        if count > 1:
            yield f"{ledger.sent[number]} had its effect {count} times at {receiver}"


@with_an_honest_broker
def order_holds_for_one_sender_queue_and_consumer(ledger: Ledger) -> Iterator[str]:
    """No confirmed message overtakes another, unless one is nacked, delayed or large."""
    latest: dict[tuple[str, str], int] = {}
    seen: set[tuple[int, str]] = set()
    for sent, handled in arrivals(ledger, order_holds_for_one_sender_queue_and_consumer):
        first = (sent.number, handled.queue) not in seen
        seen.add((sent.number, handled.queue))
        if first and sent.stream is not None and sent.outcome == "confirmed":
            key = sent.stream, handled.queue
            if sent.number < latest.get(key, -1):
                yield f"{sent} was handled from {handled.queue} after message {latest[key]}"
            latest[key] = max(sent.number, latest.get(key, -1))


@with_any_broker
def only_what_was_sent_there_is_delivered(ledger: Ledger) -> Iterator[str]:
    """Nobody can forge or change a message, or put it under another sender or in another queue."""
    for handled in ledger.handled:
        sent = ledger.origin(handled.payload)
        if sent is None:
            yield f"{handled.receiver} handled {handled.payload[:40]!r}, which nobody has sent"
        elif (handled.sender, handled.headers) != (sent.sender, sent.headers):
            yield f"{sent} arrived from {handled.sender} with the headers {handled.headers}"
        elif handled.queue not in sent.queues and not sent.is_excused(
            only_what_was_sent_there_is_delivered, handled.queue
        ):
            yield f"{sent} was handled from {handled.queue}"


@with_any_broker
def the_broker_sees_no_plaintext(ledger: Ledger) -> Iterator[str]:
    """No frame, file or log line of the broker has a payload, a header or a payload's hash."""
    for leak in leaks(ledger.sent, b"".join(ledger.seen_by_broker)):
        yield f"the broker has seen {leak}"


@with_an_honest_broker
def a_message_that_was_not_stored_never_arrives(ledger: Ledger) -> Iterator[str]:
    """An error that the guide lists under "was not stored" is true."""
    for sent, handled in arrivals(ledger, a_message_that_was_not_stored_never_arrives):
        if sent.outcome == "not stored":
            yield f"{sent} was reported as not stored, and {handled.receiver} handled it"


@with_an_honest_broker
def a_returned_batch_is_in_no_queue(ledger: Ledger) -> Iterator[str]:
    """RETURN means "stored in no queue". A client's "was not stored" rests on that."""
    for batch_id in ledger.delivered_though_returned:
        yield f"batch {batch_id.hex()} was delivered, although each publish of it was returned"


@with_any_broker
def drain_returns_once_all_is_confirmed(ledger: Ledger) -> Iterator[str]:
    """After `drain` or `Relay.drained` returns, the Outbox is empty and a program may exit."""
    for count in ledger.left_in_outbox:
        yield f"it returned with {count} messages in the Outbox"


@with_an_honest_broker
def everything_drains_once_the_faults_stop(ledger: Ledger) -> Iterator[str]:
    """The broker serves again, every send ends, and the Outbox and all queues become empty."""
    yield from ledger.left_over


@with_any_broker
def only_documented_errors_are_raised(ledger: Ledger) -> Iterator[str]:
    """Calls raise our own errors, no callback or thread fails, and the journal always opens."""
    yield from ledger.errors


# --- a run that breaks each ---------------------------------------------------------------------


@breach_of(a_confirmed_message_is_not_lost)
def _lost(ledger: Ledger) -> None:
    ledger.handled.pop()


@breach_of(each_effect_happens_once_with_an_inbox)
def _twice(ledger: Ledger) -> None:
    ledger.handled.append(ledger.handled[1])


@breach_of(order_holds_for_one_sender_queue_and_consumer)
def _overtaken(ledger: Ledger) -> None:
    ledger.handled.reverse()


@breach_of(only_what_was_sent_there_is_delivered)
def _forged(ledger: Ledger) -> None:
    ledger.handled.append(replace(ledger.handled[1], payload=b"forged"))


@breach_of(only_what_was_sent_there_is_delivered)
def _rerouted(ledger: Ledger) -> None:
    ledger.handled.append(replace(ledger.handled[1], queue="dave"))


@breach_of(only_what_was_sent_there_is_delivered)
def _under_another_sender(ledger: Ledger) -> None:
    ledger.handled.append(replace(ledger.handled[1], receiver="dave", sender="eve"))


@breach_of(the_broker_sees_no_plaintext)
def _in_the_clear(ledger: Ledger) -> None:
    ledger.seen_by_broker.append(ledger.sent[0].payload)


@breach_of(a_message_that_was_not_stored_never_arrives)
def _stored_after_all(ledger: Ledger) -> None:
    ledger.sent[0].outcome = "not stored"


@breach_of(a_returned_batch_is_in_no_queue)
def _returned_and_delivered(ledger: Ledger) -> None:
    ledger.delivered_though_returned.append(bytes(16))


@breach_of(drain_returns_once_all_is_confirmed)
def _returned_early(ledger: Ledger) -> None:
    ledger.left_in_outbox.append(1)


@breach_of(everything_drains_once_the_faults_stop)
def _stuck(ledger: Ledger) -> None:
    ledger.left_over.append("bob has 1 ready message")


@breach_of(only_documented_errors_are_raised)
def _foreign_error(ledger: Ledger) -> None:
    ledger.errors.append("KeyError")
