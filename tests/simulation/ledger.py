"""What the applications have sent, were told and have handled. No crash changes this record."""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple, cast

import ciphermq
from simulation.promises import Checker, Excuse

MARK: Final = b"plaintext:"
"""Begins every payload and is in every header."""

Outcome = Literal["unknown", "confirmed", "not stored"]


class Route(NamedTuple):
    """The arguments of `Client.sender`."""

    to: tuple[str, ...]
    exchange: str = ""
    routing_key: str = ""
    queues: tuple[str, ...] = ()
    """Where its messages are to arrive, unless that is the inbox queues of `to`."""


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
    route: Route | None = None
    """Which of `World.routes` it takes, if any."""
    at: float = 0.0
    """When it was handed over."""
    answered_at: float = math.inf
    """When its `send` ended."""
    place: tuple[bytes, int] | None = None
    """Its batch's id and its index there, if a `send` has confirmed it."""
    options: dict[str, Any] = field(default_factory=dict)
    """More arguments of `Sender.post` or `Outbox.add`."""
    excuses: list[tuple[Excuse, str | None]] = field(default_factory=list)

    def excuse(self, excuse: Excuse, queue: str | None = None) -> None:
        """Exempt it from a promise, in one queue or in all."""
        self.excuses.append((excuse, queue))

    def is_excused(self, promise: Checker, queue: str | None = None) -> bool:
        """Whether it is exempt from a promise, in that queue."""
        return any(
            each.promise is promise and where in (None, queue) for each, where in self.excuses
        )

    def resize(self, size: int) -> None:
        """Give it a payload of about `size` bytes."""
        filling = hashlib.shake_128(b"%d" % self.number).digest(size)
        self.payload = b"%s%d:%s" % (MARK, self.number, filling)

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

    @classmethod
    def of(cls, receiver: str, message: ciphermq.Message, at: float) -> Handled:
        """The record of `message`, without the headers that the product adds."""
        headers = {k: v for k, v in message.headers.items() if not k.startswith("ciphermq-")}
        return cls(receiver, message.queue, message.sender, cls.payload_of(message), headers, at)

    @staticmethod
    def payload_of(message: ciphermq.Message) -> bytes:
        """The payload, whether it is in memory or in a file."""
        return bytes(message.payload) if message.file is None else message.file.read_bytes()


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
    batch_ids: dict[int, bytes] = field(default_factory=dict)
    """The batch of each message that a `send` has confirmed, by the message's number."""
    left_in_outbox: list[int] = field(default_factory=list)
    """How many messages were unconfirmed, each time that an Outbox was wrongly called drained."""
    errors: list[str] = field(default_factory=list)
    """Exceptions that no documentation allows, with their tracebacks."""
    fatal: list[tuple[str, BaseException]] = field(default_factory=list)
    """The product's errors that have ended a life of an application, with its name."""
    left_over: list[str] = field(default_factory=list)
    """What had not drained at the end."""
    excuses: list[Excuse] = field(default_factory=list)
    _records: dict[type, object] = field(default_factory=dict)

    def record[Record](self, kind: type[Record]) -> Record:
        """A feature's own record. It is made, without arguments, when it is first asked for."""
        if kind not in self._records:
            self._records[kind] = kind()
        return cast("Record", self._records[kind])

    def excuse(self, excuse: Excuse) -> None:
        """Exempt the whole run from a promise. Prefer `Sent.excuse`."""
        self.excuses.append(excuse)

    def new(self, sender: str, queues: tuple[str, ...], size: int, stream: str | None) -> Sent:
        """Record the next message, with about `size` bytes."""
        sent = Sent(len(self.sent), sender, queues, b"", stream)
        sent.resize(size)
        self.sent.append(sent)
        return sent

    def origin(self, payload: bytes) -> Sent | None:
        """The message that was sent with exactly this payload."""
        number = payload[len(MARK) : len(MARK) + 12].partition(b":")[0]
        if number.isdigit() and int(number) < len(self.sent):
            sent = self.sent[int(number)]
            return sent if sent.payload == payload else None
        return None


def sound_ledger() -> Ledger:
    """The record of a run that keeps all promises: bob has handled two messages from alice."""
    ledger = Ledger()
    for _ in range(2):
        sent = ledger.new("alice", ("bob",), 8, "one stream")
        sent.outcome = "confirmed"
        ledger.handled.append(Handled("bob", "bob", "alice", sent.payload, sent.headers, at=1))
    return ledger


def reply_to(payload: bytes) -> bytes:
    """What the receivers answer to a request."""
    return b"the answer to " + payload
