"""What a sender with a valid certificate can say of its messages' ids and numbers, at a receiver.

The first part chooses the receiver. Each other part is a `_Arrival` in msgpack, which goes through
the body's codec, the split into runs, an Inbox and the watch for gaps. `envelope` has the bytes of
the header.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Coroutine, Iterator
from contextlib import closing
from itertools import islice
from types import SimpleNamespace
from typing import Annotated, Any

import msgspec

from ciphermq._common import limits
from ciphermq._common.decoding import UNDECODABLE
from ciphermq.client.inbox.sqlite_inbox import Inbox
from ciphermq.client.receiving.buffer import ReceiveBuffer
from ciphermq.client.receiving.consuming.queue_evidence import QueueEvidence, QueueLook
from ciphermq.client.receiving.gaps import GapOptions, GapWatch, MessageGap
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.opening import unseal
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.protocol import bitmap, body, ids, numbering
from ciphermq.protocol.body import Body
from ciphermq.protocol.cmq2.frames import DeliverFrame
from ciphermq.protocol.envelope import MAX_TIME_MS
from ciphermq.protocol.numbering import Numbering, Run
from fuzz import inputs
from fuzz.outcome import no_refusal
from fuzz.targets import _pki
from support.security.sealing import NOW_MS

COVERS = (
    "ciphermq.protocol.numbering",
    "ciphermq.protocol.spans",
    "ciphermq.client.receiving.runs",
    "ciphermq.client.receiving.seen_numbers",
    "ciphermq.client.receiving.gaps",
    "ciphermq.client.inbox.sqlite_inbox",
    "ciphermq.client.receiving.inbox_base",
    "ciphermq.client.inbox.sqlite_tables",
    "ciphermq.client.inbox.pending",
)
MAX_LENGTH = 2000
MUTATIONS = 100

_INBOX, _STORES, _FORGETS, _STRICT, _CONTESTED = 1, 2, 4, 8, 16
"""Flags of the first part."""
_MOST_HANDLED = 40
"""Messages of a batch that the application takes; a full batch would take most of the time."""

_Unsigned = Annotated[int, msgspec.Meta(ge=0)]


class _Arrival(msgspec.Struct, array_like=True):
    numbering: Numbering
    batch: Annotated[int, msgspec.Meta(ge=0, le=255)]
    created_ms: Annotated[int, msgspec.Meta(ge=0, le=MAX_TIME_MS)] = NOW_MS
    published_ms: _Unsigned = NOW_MS
    redeliveries: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)] = 0
    left_out: _Unsigned = 0
    """The messages that the broker doesn't deliver."""
    rejected: _Unsigned = 0
    """Those that the application rejects, among the ones that it gets."""


class _Delivery:
    """A `DeliveryHolder` that takes no outcome for a message that it has not delivered."""

    lost, max_tries = False, 3

    def __init__(self, given: _Arrival, count: int) -> None:
        again = given.redeliveries
        self.frame = DeliverFrame(1, 1, again, again > 0, given.published_ms, b"", b"", b"")
        self.live = self.unsettled = bitmap.full(count) & ~given.left_out

    def ack(self, bits: int, **_: object) -> None:
        assert not bits & ~self.live
        self.unsettled &= ~bits

    nack = requeue_later = release = ack


def _batch_id(number: int) -> bytes:
    return NOW_MS.to_bytes(6) + bytes([0x70, 0, 0x80, 0, 0, 0, 0, number, 0, 0])


def _opened(given: _Arrival) -> UnsealedBatch:
    """Each payload is the id that its message must get."""
    runs, batch_id = given.numbering.runs, _batch_id(given.batch)
    count = sum(each.count for each in runs)
    numbering.encode(given.numbering, count)  # it checks the counts
    names = (
        ids.message_id(each.batch_id or batch_id, n) for each in runs for n in range(each.count)
    )
    payloads = [name.encode() for name in islice(names, limits.MAX_BATCH_MESSAGES + 1)]
    numbered = Body.of_payloads(payloads, NOW_MS).with_numbering(batch_id, given.numbering)
    assert numbered is not None
    with no_refusal():
        messages = body.decode(numbered.data, batch_id)
    assert messages.numbering == given.numbering
    header = SimpleNamespace(
        batch_id=batch_id, count=count, created_ms=given.created_ms, exchange="", routing_key=""
    )
    opened = SimpleNamespace(
        header=header,
        messages=messages,
        signer=SimpleNamespace(client_id="alice"),
        receiver="bob",
        digest=count.to_bytes(32, "little"),
    )
    return unseal._arrival(opened, _Delivery(given, count), "bob")


def _empty_queue(look: Coroutine[Any, Any, Any]) -> QueueLook:
    look.close()
    return QueueLook(empty=True)


def run(data: bytes) -> None:
    first, *parts = inputs.split(data)
    flags = sum(first)
    try:
        arrivals = [msgspec.msgpack.decode(part, type=_Arrival) for part in parts]
    except UNDECODABLE:
        return
    with _pki.at(), closing(sqlite3.connect(":memory:")) as database:
        inbox = None
        if flags & _INBOX:
            remember = limits.DAY if flags & _FORGETS else None
            inbox = Inbox(database, store_payloads=bool(flags & _STORES), remember=remember)
        opened = [(each, _opened(each)) for each in arrivals]
        with no_refusal():  # no sender may stop a receiver
            _receive([each for each in opened if each[1].live], inbox, flags)


def _receive(opened: list[tuple[_Arrival, UnsealedBatch]], inbox: Inbox | None, flags: int) -> None:
    effects: Counter[str] = Counter()
    arrived: list[Message] = []

    def on_gap(gap: MessageGap) -> None:
        assert gap.count > 0
        for each in arrived:
            assert each.stream != gap.stream or not any(each.number in it for it in gap.numbers)

    evidence = QueueEvidence("bob")
    evidence.since_ms, evidence.untouched = NOW_MS - 1000, True
    evidence.sees_others = evidence.exact = True
    options = GapOptions(bool(flags & _STRICT) or None, on_gap)
    gaps = GapWatch(evidence, inbox, options, lambda: None)
    buffer = ReceiveBuffer("bob", inbox, None, gaps=gaps, on_settled=lambda *_: None)
    for given, arrival in opened:
        buffer.admit([arrival])
        for place, message in enumerate(islice(iter(buffer.next_message, None), _MOST_HANDLED)):
            assert message.payload == message.id.encode()
            if given.rejected >> place & 1:
                message.reject()
                continue
            message.ack()
            effects[message.id] += 1
            if message.number is not None:
                arrived.append(message)
        buffer.flush_acks()
        evidence.contested = bool(flags & _CONTESTED)
        gaps.check(_empty_queue)
    buffer.close(None)
    assert not any(arrival.delivery.unsettled for _, arrival in opened)
    assert inbox is None or max(effects.values(), default=0) <= 1


def seeds() -> Iterator[bytes]:
    stream, token = _batch_id(200), "ab" * 12
    rows = Run(_batch_id(101), 2, 7), Run(_batch_id(102), 3, 9)
    resent = Run(_batch_id(102), 3, 9, skip=0b1), Run(_batch_id(103), 1, 20)
    arrivals = [
        _Arrival(Numbering(stream, (Run(b"", 3, 1),)), 1),
        _Arrival(Numbering(stream, rows, ((1, 7),), token), 2, left_out=0b10000, rejected=0b10),
        _Arrival(Numbering(stream, resent, ((1, 12), (15, 21)), token, True), 3, redeliveries=2),
    ]
    parts = [msgspec.msgpack.encode(each) for each in arrivals]
    for flags in (0, _STRICT, _INBOX | _CONTESTED, _INBOX | _STORES, _INBOX | _FORGETS | _STRICT):
        yield inputs.join(bytes([flags]), *parts)
