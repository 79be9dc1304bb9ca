"""Input cut into messages: joined together they are the input again."""

from __future__ import annotations

import io
from collections.abc import Iterable

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from ciphermq._common import limits
from ciphermq.cli.messages.lines import LONGEST_PAYLOAD, READ_SIZE, InputLines, read_whole
from ciphermq.errors import BatchTooLarge, UsageError
from ciphermq.protocol.body import Body


class Pipe:
    """A pipe that gives what was written, a write at a time."""

    def __init__(self, writes: Iterable[bytes]) -> None:
        self._writes = [data for data in writes if data]
        self.bytes_read = 0

    def read1(self, size: int, /) -> bytes:
        if not self._writes:
            return b""
        data = self._writes.pop(0)
        if len(data) > size:
            self._writes.insert(0, data[size:])
        self.bytes_read += min(len(data), size)
        return data[:size]


def all_of(lines: InputLines) -> list[bytes]:
    found: list[bytes] = []
    while batch := lines.read():
        found += batch
        assert lines.offset == sum(map(len, found))
        assert lines.count == len(found)
    assert lines.read() == []
    return found


@given(st.lists(st.binary(max_size=40) | st.sampled_from([b"\n", b"\r\n", b"\r", b"a\nb"])))
def test_lines_joined_are_the_input(writes: list[bytes]) -> None:
    whole = b"".join(writes)
    assume(not whole.startswith((b"\xff\xfe", b"\xfe\xff")))
    found = all_of(InputLines(Pipe(writes)))
    assert b"".join(found) == whole
    assert found == io.BytesIO(whole).readlines()


def test_a_pipe_gives_a_line_as_soon_as_it_is_written() -> None:
    lines = InputLines(Pipe([b"one\ntw", b"o\n", b"three"]))
    assert lines.read() == [b"one\n"]
    assert lines.read() == [b"two\n"]
    assert lines.read() == [b"three"]
    assert lines.read() == []


def test_the_longest_line_is_exactly_what_a_message_holds() -> None:
    line = b"x" * (LONGEST_PAYLOAD - 1) + b"\n"
    (found,) = all_of(InputLines(io.BytesIO(line)))
    assert len(Body.of_payloads([found], 0).data) == limits.MAX_PLAINTEXT
    with pytest.raises(BatchTooLarge):
        Body.of_payloads([b"x" + found], 0)


@pytest.mark.parametrize("end", [b"", b"\n", b"\nshort\n"])
def test_a_longer_line_is_named_by_number(end: bytes) -> None:
    lines = InputLines(io.BytesIO(b"a\nb\n" + b"x" * LONGEST_PAYLOAD + (end or b"x")))
    with pytest.raises(BatchTooLarge, match=r"line 3\b.*\b1065965\b"):
        all_of(lines)


def test_a_line_that_never_ends_is_not_read_to_its_end() -> None:
    pipe = Pipe([b"x" * READ_SIZE] * 100)
    with pytest.raises(BatchTooLarge, match="line 8 "):
        InputLines(pipe, offset=50, count=7).read()
    assert pipe.bytes_read <= 2 * READ_SIZE


def test_a_whole_input_is_one_message() -> None:
    assert read_whole(io.BytesIO(b"one\ntwo\n")) == b"one\ntwo\n"
    assert len(read_whole(io.BytesIO(b"x" * LONGEST_PAYLOAD))) == LONGEST_PAYLOAD
    pipe = Pipe([b"x" * READ_SIZE] * 100)
    with pytest.raises(BatchTooLarge, match="--whole"):
        read_whole(pipe)
    assert pipe.bytes_read <= 2 * READ_SIZE


def test_utf16_text_is_refused() -> None:
    with pytest.raises(UsageError, match="UTF-16"):
        all_of(InputLines(Pipe(["eins\nzwölf\n".encode("utf-16")])))
    assert len(all_of(InputLines(Pipe(["eins\nzwölf\n".encode("utf-8-sig")])))) == 2
