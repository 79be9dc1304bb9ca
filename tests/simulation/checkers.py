"""The promises of the README, SECURITY.md and the guides. Each yields the ways it was broken."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from ciphermq.protocol import envelope
from simulation.ledger import MARK, Handled, Ledger, Sent, reply_to
from simulation.plan import REVOKED

Checker = Callable[[Ledger], Iterator[str]]


class Violation(NamedTuple):
    """A broken promise."""

    promise: str
    how: str


def _arrivals(ledger: Ledger) -> Iterator[tuple[Sent, Handled]]:
    for handled in ledger.handled:
        if (sent := ledger.origin(handled.payload)) is not None:
            yield sent, handled


def a_confirmed_message_is_not_lost(ledger: Ledger) -> Iterator[str]:
    """A message that was confirmed, or committed to an Outbox, is handled in each of its queues."""
    if ledger.left_over:
        return  # it may still be on its way
    arrived = {(sent.number, handled.queue) for sent, handled in _arrivals(ledger)}
    for sent in ledger.sent:
        # A receiver that has the CRL refuses the earlier messages of the revoked client, too.
        for queue in sent.queues if sent.sender != REVOKED else ():
            if sent.outcome == "confirmed" and (sent.number, queue) not in arrived:
                yield f"{sent} was never handled from {queue}"


def each_effect_happens_once_with_an_inbox(ledger: Ledger) -> Iterator[str]:
    """That holds for each Inbox and queue, whatever the broker does."""
    counts = Counter((sent.number, each.receiver, each.queue) for sent, each in _arrivals(ledger))
    for (number, receiver, _), count in counts.items():
        if count > 1:
            yield f"{ledger.sent[number]} had its effect {count} times at {receiver}"


def order_holds_for_one_sender_queue_and_consumer(ledger: Ledger) -> Iterator[str]:
    """No confirmed message overtakes another, unless one is nacked, delayed or large."""
    latest: dict[tuple[str, str], int] = {}
    for sent, handled in _arrivals(ledger):
        if sent.stream is not None and sent.outcome == "confirmed":
            key = sent.stream, handled.queue
            if sent.number < latest.get(key, -1):
                yield f"{sent} was handled from {handled.queue} after message {latest[key]}"
            latest[key] = max(sent.number, latest.get(key, -1))


def only_what_was_sent_there_is_delivered(ledger: Ledger) -> Iterator[str]:
    """Nobody can forge or change a message, or put it under another sender or in another queue."""
    for handled in ledger.handled:
        sent = ledger.origin(handled.payload)
        if sent is None:
            yield f"{handled.receiver} handled {handled.payload[:40]!r}, which nobody has sent"
        elif (handled.sender, handled.headers) != (sent.sender, sent.headers):
            yield f"{sent} arrived from {handled.sender} with the headers {handled.headers}"
        elif handled.queue not in sent.queues:
            yield f"{sent} was handled from {handled.queue}"


def the_broker_sees_no_plaintext(ledger: Ledger) -> Iterator[str]:
    """No frame and no file of the broker has a payload, a header or a payload's SHA-256."""
    seen = b"".join(ledger.seen_by_broker)
    if MARK in seen:
        yield f"the broker has seen {seen[seen.index(MARK) :][:24]!r}"
    for sent in ledger.sent:
        if hashlib.sha256(sent.payload).digest() in seen:
            yield f"the broker has seen the hash of {sent}"


def a_message_that_was_not_stored_never_arrives(ledger: Ledger) -> Iterator[str]:
    """An error that the guide lists under "was not stored" is true."""
    for sent, handled in _arrivals(ledger):
        if sent.outcome == "not stored":
            yield f"{sent} was reported as not stored, and {handled.receiver} handled it"


def a_returned_batch_is_in_no_queue(ledger: Ledger) -> Iterator[str]:
    """RETURN means "stored in no queue". A client's "was not stored" rests on that."""
    for batch_id in ledger.delivered_though_returned:
        yield f"batch {batch_id.hex()} was delivered, although each publish of it was returned"


def a_delayed_message_is_not_early(ledger: Ledger) -> Iterator[str]:
    """The broker keeps a message until it is due."""
    for sent, handled in _arrivals(ledger):
        if handled.at < sent.due:
            yield f"{sent} was handled {sent.due - handled.at:.3f} s before it was due"


def a_reply_answers_its_request(ledger: Ledger) -> Iterator[str]:
    """A reply counts only if the client that was asked has signed it for that request."""
    for request, sender, payload in ledger.replies:
        if (sender,) != request.queues or payload != reply_to(request.payload):
            yield f"{request} got the reply {payload[:24]!r} from {sender}"


def a_removed_member_opens_nothing_new(ledger: Ledger) -> Iterator[str]:
    """After a removal the owner seals to no key that the member has, which handles nothing new."""
    later = {ledger.batch_ids.get(sent.number): sent for sent in ledger.sent if sent.excluded}
    for sealed in ledger.batches if later else ():
        header = envelope.parse(sealed).header
        if header.batch_id in later and header.receivers[0].key_id in ledger.removed_keys:
            yield f"{later[header.batch_id]} was sealed to a key that the removed member has"
    for sent, handled in _arrivals(ledger):
        if handled.receiver == sent.excluded:
            yield f"{sent} was handled by {handled.receiver}, which had been removed"


def a_revoked_client_is_shut_out(ledger: Ledger) -> Iterator[str]:
    """The broker ends its connections within seconds, and takes no new ones."""
    for sent in ledger.sent:
        if sent.after_revocation and sent.number in ledger.batch_ids:
            yield f"{sent} was confirmed after its sender's revocation"


def everything_drains_once_the_faults_stop(ledger: Ledger) -> Iterator[str]:
    """The broker serves again, every send ends, and the Outbox and all queues become empty."""
    yield from ledger.left_over


def only_documented_errors_are_raised(ledger: Ledger) -> Iterator[str]:
    """Calls raise our own errors, no callback or thread fails, and the journal always opens."""
    yield from ledger.errors


WITH_ANY_BROKER: Final[tuple[Checker, ...]] = (
    only_documented_errors_are_raised,
    each_effect_happens_once_with_an_inbox,
    only_what_was_sent_there_is_delivered,
    the_broker_sees_no_plaintext,
    a_reply_answers_its_request,
    a_removed_member_opens_nothing_new,
)
WITH_AN_HONEST_BROKER: Final[tuple[Checker, ...]] = (
    a_confirmed_message_is_not_lost,
    order_holds_for_one_sender_queue_and_consumer,
    a_message_that_was_not_stored_never_arrives,
    a_returned_batch_is_in_no_queue,
    a_delayed_message_is_not_early,
    a_revoked_client_is_shut_out,
    everything_drains_once_the_faults_stop,
)


def violations(ledger: Ledger, *, hostile: bool) -> list[Violation]:
    """The first violation of each promise that holds with such a broker."""
    checkers = WITH_ANY_BROKER + (() if hostile else WITH_AN_HONEST_BROKER)
    found = ((checker.__name__, next(checker(ledger), None)) for checker in checkers)
    return [Violation(promise, how) for promise, how in found if how is not None]
