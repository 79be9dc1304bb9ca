"""Messages of several parts, in blocks inside TLS."""

from __future__ import annotations

import random
import struct
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq._common import limits
from ciphermq.errors import (
    CipherMQError,
    FrameTooLarge,
    MalformedFrame,
    UnknownFrame,
    UsageError,
)
from ciphermq.zmq.protocol import blocks, large_messages
from ciphermq.zmq.protocol import limits as zmq_limits
from ciphermq.zmq.protocol.blocks import PartsReader
from ciphermq.zmq.protocol.endpoint import SendQueue

messages = st.lists(
    st.lists(
        st.one_of(st.binary(max_size=40), st.integers(0, 90_000).map(bytes)),
        min_size=1,
        max_size=4,
    ),
    max_size=8,
)


def test_a_queue_calls_for_its_first_message_and_for_every_64_kib() -> None:
    waiting = SendQueue()
    for _ in range(2):
        calls = [size for _ in range(2000) if (size := waiting.put([bytes(92)]))]
        assert calls == [100, *(-(-at // 100) * 100 for at in range(65_536, 200_000, 65_536))]
        waiting.take()


@given(messages, st.integers(1, 70_000), st.integers(16, 4096))
def test_parts_come_out_as_they_went_in(sent: list[list[bytes]], cut: int, buffer: int) -> None:
    waiting = SendQueue()
    for parts in sent:
        waiting.put(parts)
    data = b"".join(waiting.chunks()) if sent else b""
    assert not waiting.messages
    reader = PartsReader(memoryview(bytearray(buffer)), zmq_limits.MAX_ZMQ_MESSAGE)
    found = []
    at = 0
    while at < len(data):
        target = reader.free_space()
        chunk = data[at : at + min(cut, len(target))]
        target[: len(chunk)] = chunk
        found += reader.filled(len(chunk))
        at += len(chunk)
    assert found == sent


@given(st.integers(), st.lists(st.integers(0, 70_000), min_size=1, max_size=40))
def test_a_large_message_is_reassembled_from_any_chunks(seed: int, lengths: list[int]) -> None:
    chance = random.Random(seed)
    sent = [bytes([at % 251]) * length for at, length in enumerate(lengths)]
    replaced = blocks.Replaced(b"r" * 16, 7)
    stream = blocks.replaces(replaced) + b"".join(blocks.large(sent)) + blocks.small([[b"end"]])
    reader = PartsReader(memoryview(bytearray(5000)), zmq_limits.MAX_ZMQ_MESSAGE)
    found, at = [], 0
    while at < len(stream):
        buffer = reader.free_space()
        assert len(buffer)
        size = min(len(buffer), len(stream) - at, chance.choice([1, 7, 4999, 40_000]))
        buffer[:size] = stream[at : at + size]
        found += reader.filled(size)
        at += size
    assert found == [sent, [b"end"]]
    assert reader.replaced == replaced


def test_what_is_announced_is_not_held_before_it_comes() -> None:
    def resident() -> int:
        return int(Path("/proc/self/statm").read_text().split()[1]) * 4096

    before, readers = resident(), []
    for number in range(12):
        reader = PartsReader(memoryview(bytearray(100)), zmq_limits.MAX_ZMQ_MESSAGE)
        size = 60 * limits.MIB
        if number % 2:
            block = struct.pack(">IB", size, blocks.SMALL)
        else:
            block = struct.pack(">IBHI", size + 6, blocks.LARGE, 1, size)
        reader.free_space()[: len(block)] = block
        assert reader.filled(len(block)) == []
        readers.append(reader)
    assert resident() - before < 120 * limits.MIB


def feed(data: bytes) -> list[list[bytes]]:
    reader = PartsReader(memoryview(bytearray(4000)), 4000)
    reader.free_space()[: len(data)] = data
    return reader.filled(len(data))


@pytest.mark.parametrize(
    ("block", "error"),
    [
        (struct.pack(">IB", 4001, blocks.SMALL), FrameTooLarge),
        (struct.pack(">IB", 1, 9) + b"x", UnknownFrame),
        (struct.pack(">IB", 3, blocks.REPLACES) + b"xxx", UnknownFrame),
        (struct.pack(">IB", 1, blocks.SMALL) + b"\xc1", MalformedFrame),
        (struct.pack(">IB", 2, blocks.SMALL) + b"\x91\x01", MalformedFrame),
        (struct.pack(">IB", 1, blocks.LARGE) + b"\0", MalformedFrame),
        (struct.pack(">IB", 2, blocks.LARGE) + b"\0\1", MalformedFrame),
        (struct.pack(">IBHI", 6, blocks.LARGE, 1, 9), MalformedFrame),
        (struct.pack(">IBHI", 7, blocks.LARGE, 1, 0) + b"x", MalformedFrame),
    ],
)
def test_malformed_blocks_are_refused(block: bytes, error: type[CipherMQError]) -> None:
    with pytest.raises(error):
        feed(block)


@given(st.binary(max_size=200))
def test_the_reader_raises_nothing_else(data: bytes) -> None:
    try:
        feed(data)
    except FrameTooLarge, MalformedFrame, UnknownFrame:
        return


@pytest.mark.extended
def test_half_a_large_message_is_garbage_collected_silently() -> None:
    """As when its connection is lost."""
    program = """
import gc
from ciphermq.zmq.protocol.large_messages import lazy_buffer

cycle = [lazy_buffer(100_000).getbuffer()]
cycle.append(cycle)
del cycle
gc.collect()
"""
    words = [sys.executable, "-X", "dev", "-c", program]
    made = subprocess.run(words, capture_output=True, text=True, check=False)
    assert (made.returncode, made.stderr) == (0, "")


def test_the_lazy_buffer_returns_what_was_written_through_its_view() -> None:
    for size in (0, 1, 100_000):
        buffer = large_messages.lazy_buffer(size)
        view = buffer.getbuffer()
        assert view == bytes(size)
        view[:] = b"x" * size
        view.release()
        assert buffer.getvalue() == b"x" * size


def test_a_message_may_not_be_larger_than_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq_limits, "MAX_ZMQ_MESSAGE", 50_000)
    with pytest.raises(UsageError, match="at most 50000 bytes, not"):
        SendQueue().put([bytes(50_001)])
    with pytest.raises(UsageError, match="1 to 4096 parts"):
        SendQueue().put([bytes(20)] * 4097)
