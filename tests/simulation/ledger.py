"""What the applications have sent, were told and have handled. No crash changes this record."""

from __future__ import annotations

import hashlib
from collections import Counter
from dataclasses import dataclass, field
from typing import Final, Literal

MARK: Final = b"plaintext:"
"""Begins every payload and is in every header."""

Outcome = Literal["unknown", "confirmed", "not stored"]


@dataclass
class Sent:
    """A message that an application has handed over."""

    number: int
    sender: str
    queues: tuple[str, ...]
    """Where it is to arrive."""
    payload: bytes
    stream: str | None
    """The messages that it must not overtake; None if no order is promised for it."""
    due: float = 0.0
    """The earliest time for its delivery."""
    outcome: Outcome = "unknown"
    """An Outbox's commit counts as a confirmation."""
    excluded: str | None = None
    """A member whose removal from the group was complete before this was sent."""
    after_revocation: bool = False
    """Whether the broker had had time to notice that its sender is revoked."""

    @property
    def headers(self) -> dict[str, str]:
        """Its headers."""
        return {"number": f"{MARK.decode()}{self.number}"}

    def __str__(self) -> str:
        return f"message {self.number} from {self.sender} to {'+'.join(self.queues)}"


@dataclass(frozen=True)
class Handled:
    """A message that a receiver has given to its application, which then committed its effect."""

    receiver: str
    queue: str
    sender: str | None
    payload: bytes
    headers: dict[str, str]
    at: float


@dataclass
class Ledger:
    """The record of one run."""

    sent: list[Sent] = field(default_factory=list)
    handled: list[Handled] = field(default_factory=list)
    replies: list[tuple[Sent, str | None, bytes]] = field(default_factory=list)
    """Requests, with the sender and the payload of the reply that each was given."""
    seen_by_broker: list[bytes] = field(default_factory=list)
    """Every frame that the broker has received; at the end also its files."""
    batches: list[bytes] = field(default_factory=list)
    """Every sealed batch that the broker has received."""
    unreturned: Counter[bytes] = field(default_factory=Counter)
    """By batch id, how many of its publishes the broker has not answered with RETURN."""
    delivered_though_returned: list[bytes] = field(default_factory=list)
    """The ids of batches that the broker delivered while that number was 0."""
    removed_keys: set[bytes] = field(default_factory=set)
    """The ids of the group's keys that its removed member has."""
    batch_ids: dict[int, bytes] = field(default_factory=dict)
    """The batch of each message that a `send` has confirmed, by the message's number."""
    errors: list[str] = field(default_factory=list)
    """Exceptions that no documentation allows, with their tracebacks."""
    left_over: list[str] = field(default_factory=list)
    """What had not drained at the end."""

    def new(self, sender: str, queues: tuple[str, ...], size: int, stream: str | None) -> Sent:
        """Record the next message, with about `size` bytes."""
        number = len(self.sent)
        payload = b"%s%d:" % (MARK, number) + hashlib.shake_128(b"%d" % number).digest(size)
        self.sent.append(Sent(number, sender, queues, payload, stream))
        return self.sent[-1]

    def origin(self, payload: bytes) -> Sent | None:
        """The message that was sent with exactly this payload."""
        number = payload[len(MARK) : len(MARK) + 12].partition(b":")[0]
        if number.isdigit() and int(number) < len(self.sent):
            sent = self.sent[int(number)]
            return sent if sent.payload == payload else None
        return None


def reply_to(payload: bytes) -> bytes:
    """What the receivers answer to a request."""
    return payload[:40] + b" was answered"
