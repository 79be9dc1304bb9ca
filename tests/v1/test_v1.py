"""Messages of 1.x: what is taken, what is refused, what is kept."""

from __future__ import annotations

import contextlib
import json
import tracemalloc
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.errors import BatchTooLarge, MalformedBatch, UsageError
from ciphermq.protocol import envelope, v1_format
from ciphermq.protocol.ids import is_batch_id, new_batch_id
from ciphermq.protocol.v1_format import MAX_V1_ID
from ciphermq.v1 import message as v1
from ciphermq.v1.limits import MAX_V1_BATCH, MAX_V1_MESSAGE

MEMBERS = {
    "message_id": "sender_1-1a2b3c4d-receiver_1",
    "receiver_client_id": "receiver_1",
    "enc_session_key": "c2Vzc2lvbg==",
    "nonce": "bm9uY2U=",
    "ciphertext": "Y2lwaGVydGV4dA==",
}
words = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=40)


def said(**changes: Any) -> bytes:
    return json.dumps({**MEMBERS, **changes}).encode()


def test_a_message_is_taken_apart_and_kept_as_it_came() -> None:
    text = said(sent_time="2025-09-08T07:03:00Z", colour={"of": ["the", 5]})
    message = v1.parse(b" \t" + text + b"  ")
    assert message == v1.V1Message(
        message_id="sender_1-1a2b3c4d-receiver_1",
        receiver="receiver_1",
        enc_session_key="c2Vzc2lvbg==",
        nonce="bm9uY2U=",
        ciphertext="Y2lwaGVydGV4dA==",
        tag=None,
        sent_time="2025-09-08T07:03:00Z",
        exchange=None,
        routing_key=None,
        text=text,
    )
    routed = v1.parse(said(exchange="x", routing_key="k"))
    assert (routed.exchange, routed.routing_key) == ("x", "k")


@given(words, st.dictionaries(words, st.none() | words | st.floats(allow_nan=False), max_size=3))
def test_a_stored_message_has_the_id_that_it_came_with(
    message_id: str, others: dict[str, Any]
) -> None:
    for ascii_only in (True, False):
        members = {**others, **MEMBERS, "message_id": message_id}
        data = b" " + json.dumps(members, ensure_ascii=ascii_only).encode() + b"\t"
        try:
            message = v1.parse(data)
        except MalformedBatch:
            with pytest.raises(MalformedBatch):
                v1.stored_id(data)
        else:
            assert v1.stored_id(data) == (message.message_id, message.text)


@pytest.mark.parametrize(
    "broken", [b"\n", b"\r", b"\x0b", b"\x0c", b"\x1c", b"\xc2\x85", b"\xe2\x80\xa8", b"\xff"]
)
@pytest.mark.parametrize("place", [b'"sender_1', b'"colour": "', b"{"])
def test_no_stored_message_makes_two_lines(place: bytes, broken: bytes) -> None:
    data = said(colour="blue").replace(place, place + broken)
    assert broken in data
    with pytest.raises(MalformedBatch):
        v1.stored_id(data)


@pytest.mark.parametrize(
    ("value", "tag"), [("dGFn", "dGFn"), ("", None), (None, None)], ids=["given", "empty", "null"]
)
def test_a_separate_tag_is_parsed(value: Any, tag: str | None) -> None:
    assert v1.parse(said(tag=value)).tag == tag


def test_a_sent_time_of_any_type_is_let_pass() -> None:
    message = v1.parse(said(sent_time=1757314980.5))
    assert message.sent_time is None
    assert b"1757314980.5" in message.text


@given(
    st.dictionaries(
        words.filter(lambda name: name not in {*MEMBERS, "tag", "sent_time"}),
        words | st.integers() | st.none() | st.lists(words, max_size=3),
        max_size=4,
    )
)
def test_unknown_members_are_kept(others: dict[str, Any]) -> None:
    assert v1.parse(said(**others)).text == said(**others)


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"", "empty"),
        (b"   ", "empty"),
        (b"{", "not JSON"),
        (b"[]", "not a JSON object"),
        (b'"text"', "not a JSON object"),
        (b"{}", "'message_id' is missing"),
        (said(nonce=5), "'nonce' is not text"),
        (said(tag=5), "'tag' is not text"),
        (said(ciphertext=None), "'ciphertext' is not text"),
        (said() + b" x", "Extra data"),
        (said() + said(), "Extra data"),
        (said()[:-1] + b',"nonce":"again"}', "twice"),
        (said()[:-1] + b',"n\\u006fnce":"again"}', "twice"),
        (said(x={"y": 1})[:-1] + b',"z":{"a":1,"a":2}}', "twice"),
        (said(x=float("nan")), "NaN"),
        (b"\xef\xbb\xbf" + said(), "not JSON"),
        (said().decode().encode("utf-16"), "UTF-8"),
        (said()[:-1] + b',"x":"\xff"}', "UTF-8"),
        (said().replace(b", ", b",\n"), "line break"),
        (said().replace(b", ", b",\r"), "line break"),
        (b"\r\n" + said(), "line break"),
        (said()[:-1] + ',"x":"\u2028ACK you"}'.encode(), "line break"),
        (said()[:-1] + ',"x":"\x85"}'.encode(), "line break"),
        (said()[:-1] + b',"x":"\x0b"}', "line break"),
        (said()[:-1] + b',"x":"\x00"}', "not JSON"),
        (b"[" * 100_000, "not JSON"),
        (said()[:-1] + b',"x":' + b"9" * 5000 + b"}", "not JSON"),
        (said(receiver_client_id="\ud800"), "half of a character"),
    ],
)
def test_a_malformed_message_is_refused_with_the_reason(data: bytes, why: str) -> None:
    with pytest.raises(MalformedBatch, match=why):
        v1.parse(data)


def test_a_message_over_the_size_limit_is_refused() -> None:
    room = MAX_V1_MESSAGE - len(said(ciphertext=""))
    assert v1.parse(said(ciphertext="A" * room)).ciphertext == "A" * room
    with pytest.raises(BatchTooLarge, match=str(MAX_V1_MESSAGE)):
        v1.parse(said(ciphertext="A" * (room + 1)))


@given(st.binary(max_size=200) | st.text(max_size=100).map(str.encode))
def test_any_bytes_are_a_message_or_refused(data: bytes) -> None:
    with contextlib.suppress(MalformedBatch, BatchTooLarge):
        v1.parse(data)


# --- ids --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text",
    [
        "sender_1-1a2b3c4d-receiver_1",
        "0190163d-8694-739b-aea5-966c26f8ad91",
        "Grüße/№:7",
        "😀" * 60,
        "{}",
        "x" * MAX_V1_ID,
    ],
)
def test_an_id_is_one_word(text: str) -> None:
    assert v1_format.check_message_id(text) == text
    assert v1.parse(said(message_id=text)).message_id == text


@pytest.mark.parametrize(
    "text",
    [
        *("", " ", "a b", "a\n", "a\nACK b", "\r", "a\tb", "\x00", "\x1b[2J", "\x7f"),
        *("a\x85b", "\u2028", "\u2029", "\xa0", "\u3000", "\x1c", "\ud800"),
        "x" * (MAX_V1_ID + 1),
        "é" * 128,
    ],
)
def test_what_could_be_read_as_something_else_is_no_id(text: str) -> None:
    with pytest.raises(MalformedBatch, match="message_id") as caught:
        v1_format.check_message_id(text)
    assert len(str(caught.value)) < 400
    with pytest.raises(MalformedBatch, match="message_id"):
        v1.parse(said(message_id=text))


@given(st.text())
def test_no_id_ends_a_line_or_a_word(text: str) -> None:
    try:
        v1_format.check_message_id(text)
    except MalformedBatch:
        return
    assert text.split() == [text]
    assert text.splitlines() == [text]
    assert text.encode().decode() == text


@given(words, words)
def test_equal_ids_have_equal_internal_ids(one: str, other: str) -> None:
    assert (v1_format.internal_id(one) == v1_format.internal_id(other)) == (one == other)
    assert v1_format.is_internal_id(v1_format.internal_id(one))
    assert not is_batch_id(v1_format.internal_id(one))


def test_an_internal_id_never_changes() -> None:
    # Journals store this id. If it changed, earlier messages would no longer be deduplicated.
    found = v1_format.internal_id("sender_1-1a2b3c4d-receiver_1")
    assert found.hex() == "0f26b574f9dd8d4c80c5cba8e03d9fbe"


def test_a_batch_id_is_no_internal_id() -> None:
    assert not v1_format.is_internal_id(new_batch_id(1_800_000_000_000))
    assert not v1_format.is_internal_id(b"short")


# --- several at once --------------------------------------------------------------------------


def test_a_batch_is_split_into_what_stands_in_it() -> None:
    one, other = said(message_id="a", x=[{"y": "],["}]), b'{ "message_id" :"b"}'
    assert v1.split(b" [ " + one + b" , " + other + b" ] ") == [one, other]


@pytest.mark.parametrize("data", [b"", b"{}", b"[{}", b"[{},]", b"x", b"[" * 100_000, b"\xff"])
def test_a_batch_that_is_not_an_array_is_refused(data: bytes) -> None:
    with pytest.raises(MalformedBatch, match="array"):
        v1.split(data)


def test_an_empty_array_is_refused() -> None:
    with pytest.raises(MalformedBatch, match="empty"):
        v1.split(b"[ ]")


def test_an_array_over_the_length_limit_is_refused() -> None:
    assert len(v1.split(b"[" + b"0," * (MAX_V1_BATCH - 1) + b"0]")) == (MAX_V1_BATCH)
    with pytest.raises(BatchTooLarge, match=str(MAX_V1_BATCH)):
        v1.split(b"[" + b"0," * MAX_V1_BATCH + b"0]")


@pytest.mark.parametrize(("end", "error"), [(b"0]", BatchTooLarge), (b"", MalformedBatch)])
def test_a_million_items_are_refused_without_a_list_of_them(end: bytes, error: type) -> None:
    data = b"[" + b"0," * 1_000_000 + end
    tracemalloc.start()
    try:
        with pytest.raises(error):
            v1.split(data)
        assert tracemalloc.get_traced_memory()[1] < 32 << 20  # the list takes 70 MB
    finally:
        tracemalloc.stop()


def test_commas_within_messages_are_not_counted_as_messages() -> None:
    data = b"[" + b",".join([b'"' + b"," * 30 + b'"'] * MAX_V1_BATCH) + b"]"
    assert len(v1.split(data)) == MAX_V1_BATCH


# --- made here --------------------------------------------------------------------------------


def build(**changes: Any) -> bytes:
    members: dict[str, Any] = {
        "message_id": "a",
        "receiver": "b",
        "enc_session_key": "c",
        "nonce": "d",
        "ciphertext": "e",
    }
    return v1.build(**{**members, **changes})


def test_what_is_built_is_what_is_parsed() -> None:
    data = build(tag="f", sent_time="now", others={"note": "Grüße\u2028", "n": 1})
    assert data.isascii()
    message = v1.parse(data)
    assert (message.message_id, message.receiver, message.tag) == ("a", "b", "f")
    assert message.text == data
    assert json.loads(data)["note"] == "Grüße\u2028"
    assert v1_format.is_v1(data)
    assert "tag" not in json.loads(build())


@pytest.mark.parametrize(
    "changes",
    [
        {"message_id": "a b"},
        {"ciphertext": "A" * MAX_V1_MESSAGE},
        {"nonce": 5},
        {"others": {"nonce": "mine"}},
        {"others": {"x": object()}},
        {"others": {"x": float("inf")}},
    ],
)
def test_what_would_not_be_taken_is_not_built(changes: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        build(**changes)


def test_an_engine_sees_a_1x_message_as_a_batch_of_one() -> None:
    message = v1.parse(said())
    header = v1.header(message, client="sender_1", exchange="x", routing_key="k", now_ms=7)
    assert (header.sender, header.exchange, header.routing_key) == ("sender_1", "x", "k")
    assert (header.count, header.created_ms, header.expires_ms) == (1, 7, 0)
    assert header.batch_id == v1_format.internal_id(message.message_id)


def test_the_two_kinds_are_told_apart_by_their_first_byte() -> None:
    assert v1_format.is_v1(memoryview(said()))
    assert not v1_format.is_v1(envelope.MAGIC)
    assert not v1_format.is_v1(b"")
