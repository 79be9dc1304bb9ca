"""Lines out of a stream: any cut, pipelines, lines that are too long."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.errors import FrameTooLarge
from ciphermq.protocol.cmq2.machine import new_scratch
from ciphermq.protocol.v1_format import MAX_V1_ID
from ciphermq.v1.limits import MAX_V1_MESSAGE
from ciphermq.v1.protocol.codec import MAX_BATCH_LINE, MAX_LINE, encode_command, encode_reply
from ciphermq.v1.protocol.machine import V1ClientMachine, V1Machine, V1ServerMachine
from ciphermq.v1.protocol.messages import (
    Command,
    ErrorReply,
    FixedReply,
    InvalidCommand,
    MessageReply,
    Reply,
    StoredReply,
    V1Ack,
    V1Consume,
    V1Publish,
    V1PublishBatch,
)
from v1.helpers.lines import commands, replies

LONG_MESSAGE = b"publish x k " + b"x" * MAX_V1_MESSAGE
MESSAGE = b'{"message_id":"a"}'


def chunks(data: bytes, sizes: Iterator[int]) -> Iterator[bytes]:
    at = 0
    while at < len(data):
        size = next(sizes)
        yield data[at : at + size]
        at += size


def feed(machine: V1Machine, data: bytes) -> None:
    """Feed the machine through `get_buffer` and `buffer_updated`, as a connection does."""
    while data:
        room = machine.get_buffer()
        size = min(len(room), len(data))
        room[:size] = data[:size]
        machine.buffer_updated(size)
        data = data[size:]


cuts = st.lists(st.integers(1, 300), max_size=20)


@given(st.lists(commands, max_size=8), cuts, st.sampled_from([b"\n", b"\r\n"]))
def test_a_server_decodes_any_split_of_the_stream(
    said: list[Command], cuts: list[int], end: bytes
) -> None:
    data = b"".join(encode_command(command).replace(b"\n", end) for command in said)
    server = V1ServerMachine()
    heard: list[Command | InvalidCommand] = []
    for chunk in chunks(data, iter(cuts + [100_000] * len(data))):
        feed(server, chunk)
        heard += server.events()
    assert heard == said
    assert not server.mid_frame
    assert server.fault is None


@given(st.lists(replies, max_size=8), cuts)
def test_a_client_decodes_any_split_of_the_stream(said: list[Reply], cuts: list[int]) -> None:
    data = b"".join(map(encode_reply, said))
    client = V1ClientMachine()
    heard: list[Reply] = []
    for chunk in chunks(data, iter(cuts + [100_000] * len(data))):
        client.receive_data(chunk)
        heard += client.events()
    assert heard == said
    assert not client.mid_frame


def test_lines_are_decoded_byte_by_byte_and_a_partial_line_waits() -> None:
    server = V1ServerMachine()
    data = b"consume q\r\nack a\n"
    heard: list[Command | InvalidCommand] = []
    for at in range(len(data)):
        server.receive_data(data[at : at + 1])
        heard += server.events()
        assert server.mid_frame == (data[at] != ord("\n"))
    assert heard == [V1Consume("q"), V1Ack("a")]
    server.receive_data(b"ack b\nack ")
    assert server.events() == [V1Ack("b")]
    server.receive_data(b"c\n")
    assert server.events() == [V1Ack("c")]


def test_pipelined_commands_come_all_at_once_and_in_order() -> None:
    server = V1ServerMachine()
    said = [V1Publish("x", "k", b'{"message_id":"%d"}' % number) for number in range(1000)]
    server.receive_data(b"".join(map(encode_command, said)))
    assert server.events() == said
    assert server.events() == []


def test_messages_come_between_replies() -> None:
    client = V1ClientMachine()
    said = [
        FixedReply.SUBSCRIBED,
        MessageReply("a", MESSAGE),
        StoredReply("z"),
        MessageReply("b", MESSAGE),
    ]
    client.receive_data(b"".join(map(encode_reply, said)))
    assert client.events() == said


@given(st.lists(st.integers(0, 2), max_size=60))
def test_machines_may_share_their_scratch_buffer(order: list[int]) -> None:
    scratch = new_scratch()
    servers = [V1ServerMachine(scratch) for _ in range(3)]
    said = [[V1Ack(f"{name}-{number}" * 9) for number in range(9)] for name in "abc"]
    streams = [b"".join(map(encode_command, each)) for each in said]
    heard: list[list[Command | InvalidCommand]] = [[], [], []]
    positions = [0, 0, 0]
    for number in order + [0, 1, 2] * 100:
        data = streams[number][positions[number] : positions[number] + 23]
        feed(servers[number], data)
        positions[number] += len(data)
        heard[number] += servers[number].events()
    assert heard == said


# --- lines that are too long ----------------------------------------------------------------------

TOO_LONG = {
    b"consume " + b"q" * MAX_LINE: MAX_LINE,
    b"x" * (MAX_LINE + 1): MAX_LINE,
    b"publis " + b"x" * MAX_LINE: MAX_LINE,
    LONG_MESSAGE + b"x" * MAX_LINE: MAX_V1_MESSAGE,
    b"publish_batch x k " + b"x" * MAX_BATCH_LINE: MAX_BATCH_LINE,
}


@pytest.mark.parametrize("line", list(TOO_LONG), ids=lambda line: line[:14].decode())
@pytest.mark.parametrize("size", [1000, 65_536, 100_000_000])
def test_a_server_refuses_a_long_line_and_reads_the_next(line: bytes, size: int) -> None:
    server = V1ServerMachine()
    heard: list[Command | InvalidCommand] = []
    for chunk in chunks(b"ack a\n" + line + b"\nack b\n", iter([size] * 100_000)):
        feed(server, chunk)
        heard += server.events()
    first, wrong, last = heard
    assert (first, last) == (V1Ack("a"), V1Ack("b"))
    assert isinstance(wrong, InvalidCommand)
    assert isinstance(wrong.reply, ErrorReply)
    assert str(TOO_LONG[line]) in wrong.reply.reason
    assert server.fault is None


def test_a_long_line_is_refused_early_and_not_buffered() -> None:
    server = V1ServerMachine()
    server.receive_data(b"x" * MAX_LINE)
    assert server.events() == []
    server.receive_data(b"x")
    assert len(server.events()) == 1
    for _ in range(100):
        server.receive_data(b"x" * 10_000)
        assert server.mid_frame
        assert not server._partial
    assert server.events() == []
    server.receive_data(b"\nack a\n")
    assert server.events() == [V1Ack("a")]


def test_the_longest_lines_are_heard() -> None:
    server, client = V1ServerMachine(), V1ClientMachine()
    server.receive_data(LONG_MESSAGE + b"\n")
    assert server.events() == [V1Publish("x", "k", b"x" * MAX_V1_MESSAGE)]
    batch = b"publish_batch x k "
    rest = b"x" * (MAX_BATCH_LINE - len(batch))
    server.receive_data(batch + rest + b"\n")
    assert server.events() == [V1PublishBatch("x", "k", rest)]
    message = MessageReply("i" * MAX_V1_ID, b"x" * MAX_V1_MESSAGE)
    client.receive_data(encode_reply(message))
    assert client.events() == [message]


@pytest.mark.parametrize("start", [b"Error: ", b"Message: a "])
def test_a_client_takes_a_line_that_is_too_long_for_a_fault(start: bytes) -> None:
    client = V1ClientMachine()
    client.receive_data(b"No messages\n" + start + b"x" * (MAX_V1_MESSAGE + 5000))
    assert client.events() == [FixedReply.NO_MESSAGES]
    assert type(client.fault) is FrameTooLarge
    fault = client.fault
    client.receive_data(b"\nNo messages\n")
    assert client.events() == []
    assert client.fault is fault
    assert not client.mid_frame
