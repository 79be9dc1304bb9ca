"""The numbering inside the seal, and the sets of numbers that it names."""

from __future__ import annotations

import base64

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from ciphermq._common import limits
from ciphermq.errors import BodyRefused, UsageError
from ciphermq.protocol import bitmap, body, ids, numbering, spans
from ciphermq.protocol.body import Body
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.protocol.numbering import Numbering, Run

BATCH = bytes.fromhex("0190000000007000" + "8123456789abc000")
STREAM = bytes.fromhex("0190000000017000" + "8000000000000400")
TOKEN = "ab" * 12
ONE = Numbering(STREAM, (Run(b"", 1, 7),), ((1, 7),))

ranges = st.lists(st.tuples(st.integers(1, 60), st.integers(1, 60)), max_size=8)
messages = st.builds(
    OutgoingMessage,
    st.binary(max_size=20),
    st.dictionaries(st.text(max_size=5), st.text(max_size=5), max_size=3),
    st.none() | st.text(min_size=1, max_size=5),
    st.integers(0, 10**12),
)


def numbers(found: spans.Spans) -> set[int]:
    assert found == spans.of(found)
    return {number for span in found for number in range(*span)}


def sent(opened: body.Messages) -> list[OutgoingMessage]:
    return [
        OutgoingMessage(payload, dict(properties.headers), properties.content_type, sent_ms)
        for payload, properties, sent_ms in opened
    ]


@given(ranges, ranges, st.integers(0, 2**70))
def test_spans_are_sets(
    some: list[tuple[int, int]], more: list[tuple[int, int]], bits: int
) -> None:
    one, other = spans.of(some), spans.of(more)
    assert numbers(one) == {number for span in some for number in range(*span)}
    assert numbers(spans.union(one, other)) == numbers(one) | numbers(other)
    assert numbers(spans.without(one, other)) == numbers(one) - numbers(other)
    assert numbers(spans.common(one, other)) == numbers(one) & numbers(other)
    assert spans.count(one) == len(numbers(one))
    assert numbers(spans.of_bits(5, bits)) == {5 + index for index in bitmap.indices(bits)}


def test_the_header_has_the_pinned_bytes() -> None:
    value = base64.b64encode(
        STREAM
        + bytes.fromhex("00" + "01" + "0000000000000001" + "0000000000000007")
        + bytes.fromhex("00" * 16 + "0001" + "0000000000000007" + "00")
    )
    numbered = Body.of_payloads([b"x"], 5).with_numbering(BATCH, ONE)
    assert numbered is not None
    # Without the batch's id, as a released receiver reads it.
    assert body.decode(numbered.data).properties(0).headers == {
        "ciphermq-numbers-8123456789abc000": value.decode()
    }


@given(st.lists(st.lists(messages, min_size=1, max_size=4), min_size=1, max_size=4), ranges)
def test_runs_come_out_as_they_went_in(
    groups: list[list[OutgoingMessage]], confirmed: list[tuple[int, int]]
) -> None:
    runs = tuple(Run(ids.new_batch_id(at), len(each), at, 1) for at, each in enumerate(groups))
    given_ = Numbering(STREAM, runs, spans.of(confirmed), TOKEN, again=True)
    plain = Body.of([message for group in groups for message in group])
    numbered = plain.with_numbering(BATCH, given_)
    assert numbered is not None
    opened = body.decode(numbered.data, BATCH)
    assert (opened.numbering, opened.plaintext) == (given_, plain.data)
    start = 0
    for group in groups:
        part = opened.part(start, start := start + len(group))
        assert sent(part) == sent(body.decode(part.plaintext)) == group
        assert part.payloads() == [message.payload for message in group]
    with pytest.raises(BodyRefused):
        body.decode(numbered.data)


@given(st.data())
def test_a_damaged_header_is_refused_or_has_one_encoding(data: st.DataObject) -> None:
    runs = (Run(BATCH, 9, 3, 0b100000001), Run(STREAM, 1))
    good = numbering.encode(Numbering(STREAM, runs, ((1, 3), (5, 6)), TOKEN, again=True), 10)
    raw = base64.b64decode(good)
    at, cut = data.draw(st.integers(0, len(raw))), data.draw(st.integers(0, 40))
    value = base64.b64encode(raw[:at] + data.draw(st.binary(max_size=4)) + raw[at + cut :])
    try:
        found = numbering.decode(value, 10, again=True)
    except BodyRefused:
        return
    assert numbering.encode(found, 10) == value


@pytest.mark.parametrize(
    "faulty",
    [
        replace(ONE, stream=bytes(16)),
        replace(ONE, runs=()),
        replace(ONE, runs=(Run(b"", 2, 1),)),
        replace(ONE, runs=(Run(b"short", 1),)),
        replace(ONE, runs=(Run(b"", 1, numbering.MAX_NUMBER),)),
        replace(ONE, runs=(Run(BATCH, 1, 1, skip=1),)),
        replace(ONE, confirmed=((0, 1),)),
        replace(ONE, confirmed=((5, 6), (1, 2))),
        replace(ONE, confirmed=((1, 2), (2, 3))),
        replace(ONE, confirmed=((2, 2),)),
        replace(ONE, confirmed=((1, numbering.MAX_NUMBER + 1),)),
        replace(ONE, confirmed=tuple((at, at + 1) for at in range(1, 35, 2))),
        replace(ONE, receipts="../other"),
    ],
)
def test_nothing_is_written_that_a_receiver_would_refuse(faulty: Numbering) -> None:
    with pytest.raises(UsageError):
        numbering.encode(faulty, 1)


def test_a_header_that_is_copied_from_another_batch_is_the_applications() -> None:
    numbered = Body.of_payloads([b"x"], 5).with_numbering(BATCH, ONE)
    assert numbered is not None
    copied = dict(body.decode(numbered.data).properties(0).headers)
    forwarded, other = Body.of([OutgoingMessage(b"x", copied)]), ids.new_batch_id(1)
    assert body.decode(forwarded.data, other).numbering is None
    again = forwarded.with_numbering(other, replace(ONE, confirmed=()))
    assert again is not None
    opened = body.decode(again.data, other)
    assert (opened.numbering, opened.properties(0).headers) == (replace(ONE, confirmed=()), copied)


@pytest.mark.parametrize(
    "message",
    [
        OutgoingMessage(b"", {str(n): "" for n in range(body.MAX_HEADERS)}),
        OutgoingMessage(b"", {"k": "v" * (limits.MAX_PROPERTIES - 9)}),
    ],
    ids=["headers", "properties"],
)
def test_a_message_at_a_limit_is_numbered_only_for_receipts(message: OutgoingMessage) -> None:
    plain = Body.of([message])
    assert plain.with_numbering(BATCH, ONE) is None
    numbered = plain.with_numbering(BATCH, replace(ONE, receipts=TOKEN))
    assert numbered is not None
    assert sent(body.decode(numbered.data, BATCH)) == [message]
