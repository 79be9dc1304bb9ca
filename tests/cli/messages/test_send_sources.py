"""``ciphermq send`` reads its input to the real end, or fails."""

from __future__ import annotations

import os
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from ciphermq.cli.messages.input import Input
from ciphermq.cli.messages.lines import InputLines
from ciphermq.client.payloads.reader import SourceReader
from ciphermq.errors import UsageError
from cli.live import broker, deployment, receive, send
from cli.stored import run_json
from support.queues.broker import Broker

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
