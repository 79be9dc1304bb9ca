"""Tells the broker which of a service's messages only wait, so that a kill doesn't count for them.

The broker blames a consumer's crash on its unacked messages. After three kills, a whole prefetch of
jobs would be poison-message candidates, which run one at a time and can become dead letters. So a
service reports each step of a redelivery, in frames that have no answer:

1. The delivery arrives, and waits (`QueueSubscription`).
2. A worker reads the delivery, which may crash the process: it opens the batch, fetches a large
   payload, and computes all ordering keys (`QueueSubscription`, `ReceiveLoop`).
3. The messages wait for their calls (the `MessagePicker`).
4. A message's call begins (`call_begins`).

A first delivery is not reported, which keeps the usual case free of cost. So one crash can count
against a waiting message, and that is too few to make the message a candidate.
"""

from __future__ import annotations

from collections.abc import Iterable

from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.protocol.retry_policy import WaitsFor


def report(arrivals: Iterable[UnsealedBatch], waits_for: WaitsFor) -> None:
    """Report what the redeliveries among these opened batches wait for."""
    for arrival in arrivals:
        if arrival.origin.redelivered:
            arrival.delivery.note_waiting(arrival.live, waits_for)


def call_begins(message: Message) -> None:
    """Report that a message waits no longer. Call this in the handler's thread or task."""
    if message.redelivered:
        message.settling.delivery.note_waiting(message.bits, "nothing")
