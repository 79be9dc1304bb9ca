"""``ciphermq send`` reads its input to the real end, or fails."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import BinaryIO, NoReturn

import pytest

from ciphermq.cli.messages.input import Input
from ciphermq.cli.messages.lines import InputLines
from ciphermq.client.payloads.reader import SourceReader
from ciphermq.errors import UsageError
from cli.live import broker, deployment, receive, send
from cli.stored import run_json
from support.queues.broker import Broker
from support.waiting import until_async

pytestmark = pytest.mark.extended

__all__ = ["broker", "deployment"]


@pytest.mark.parametrize("how", [(), ("--whole",)])
def test_a_file_that_states_no_size_is_sent_whole(
    broker: Broker, tmp_path: Path, how: tuple[str, ...]
) -> None:
    assert send("bob", "/proc/version", *how) == 0
    assert receive("-n", "1", "--raw", "--to", tmp_path / "out") == 0
    assert (tmp_path / "out").read_bytes() == Path("/proc/version").read_bytes()


def test_non_blocking_standard_input_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    os.write(writing, b"one\nt")

    def write_the_rest(_reader: SourceReader) -> None:
        os.write(writing, b"wo\n")
        os.close(writing)

    monkeypatch.setattr(SourceReader, "_wait", write_the_rest)
    former = os.dup(0)
    os.dup2(reading, 0)
    try:
        lines = InputLines(Input("-"))
        assert list(iter(lines.read, [])) == [[b"one\n"], [b"two\n"]]
    finally:
        os.dup2(former, 0)
        os.close(former)
        os.close(reading)


@pytest.fixture
def pipe() -> Iterator[tuple[Input, BinaryIO]]:
    """An input that is a pipe, and the pipe's other end."""
    reading, writing = os.pipe()
    with closing(Input(f"/dev/fd/{reading}")) as source, os.fdopen(writing, "wb", 0) as writer:
        os.close(reading)
        yield source, writer


@pytest.fixture
def readers(monkeypatch: pytest.MonkeyPatch) -> list[threading.Thread]:
    """The thread of each read that has begun."""
    threads: list[threading.Thread] = []
    read = Input.read1

    def note_and_read(source: Input, size: int) -> bytes:
        threads.append(threading.current_thread())
        return read(source, size)

    monkeypatch.setattr(Input, "read1", note_and_read)
    return threads


async def test_the_chunks_of_a_pipe_are_read_on_demand_by_one_thread(
    pipe: tuple[Input, BinaryIO], readers: list[threading.Thread]
) -> None:
    source, writer = pipe
    writer.write(b"onetwo")
    writer.close()
    found = [(chunk, len(readers)) async for chunk in source.chunks(3)]
    assert found == [(b"one", 1), (b"two", 2)]
    (thread,) = set(readers)
    assert thread.daemon
    await asyncio.to_thread(thread.join)


async def test_a_wait_for_a_chunk_can_be_cancelled(
    pipe: tuple[Input, BinaryIO], readers: list[threading.Thread]
) -> None:
    source, writer = pipe
    waiting = asyncio.ensure_future(anext(source.chunks(3)))
    await until_async(lambda: readers, "the read has begun")
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    writer.write(b"one")
    await asyncio.to_thread(readers[0].join)


async def test_an_error_of_a_pipe_reaches_the_reader_of_its_chunks(
    pipe: tuple[Input, BinaryIO], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> NoReturn:
        raise ConnectionResetError

    source, _ = pipe
    monkeypatch.setattr(Input, "read1", fail)
    with pytest.raises(ConnectionResetError):
        await anext(source.chunks(3))


def test_a_file_that_is_truncated_gives_no_half_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq.cli.messages.lines.READ_SIZE", 6)
    (tmp_path / "in").write_bytes(b"one\ntwo\n")
    with closing(Input(str(tmp_path / "in"))) as source:
        lines = InputLines(source)
        assert lines.read() == [b"one\n"]
        (tmp_path / "in").write_bytes(b"")
        with pytest.raises(UsageError):
            lines.read()


@pytest.mark.parametrize("when", [("--delay", "1h30m"), ("--at", "in 2h")])
def test_a_whole_file_is_delayed(
    broker: Broker, capsys: pytest.CaptureFixture[str], when: tuple[str, str]
) -> None:
    assert send("bob", "/proc/version", "--whole", *when) == 0
    capsys.readouterr()
    (row,) = run_json(capsys, "peek", "bob", "-i", "bob")[1]
    assert datetime.fromisoformat(row["due"]) > datetime.now(UTC) + timedelta(hours=1)
