"""Log lines about messages stay well formed, whatever their number and their ids."""

from __future__ import annotations

import asyncio
import json
import logging
import threading
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq._common import limits
from ciphermq._common.telemetry import message_log
from ciphermq._common.telemetry.message_log import (
    KINDS,
    LOG_CHUNK,
    NOT_IN_A_LINE,
    MessageEvent,
    MessageLog,
)
from ciphermq.server.monitoring.logs import JsonFormatter, Logging, start_logging
from ciphermq.server.settings import LoggingSection
from support.waiting import TIMEOUT

texts = st.text(st.characters(codec="utf-8"), max_size=30) | st.text(
    'a\x00\x1b\x7f\x85\u2028"\\\n', max_size=8
)
FORBIDDEN = {chr(code) for code in range(32)} | {
    chr(code) for code in range(0x3000) if NOT_IN_A_LINE.match(chr(code))
}


def read(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def open_logs(directory: Path, **members: Any) -> Logging:
    return start_logging(LoggingSection(directory=directory, console=False, **members))


@pytest.mark.long
@given(
    st.lists(
        st.tuples(st.sampled_from(KINDS), st.lists(texts, min_size=5, max_size=5), st.integers(0)),
        max_size=5,
    ),
    st.integers(10**12, 2 * 10**12),
)
def test_each_message_event_is_one_line_whatever_its_text(
    made: list[tuple[type[MessageEvent], list[str], int]], ms: int
) -> None:
    notes = []
    for kind, parts, messages in made:
        members: list[str | int] = list(parts[: len(kind.__struct_fields__) - 5])
        if kind.__struct_fields__[-1] == "messages":
            members[-1] = messages
        texts_of = (f"{kind.words[0]}{members[0]}", kind.what)
        notes.append(
            kind(message_log.format_event(ms), "INFO", "ciphermq.server", *texts_of, *members)
        )  # type: ignore[call-arg]
    text = message_log.lines(notes)
    assert all(character == "\n" or character not in FORBIDDEN for character in text)
    found = [json.loads(line) for line in text.split("\n") if line]
    assert found == [msgspec.to_builtins(note) for note in notes]
    for line in found:
        record = logging.LogRecord("ciphermq.server", logging.INFO, "", 0, "", None, None)
        record.created = ms / 1000
        plain = json.loads(JsonFormatter().format(record))
        assert line["timestamp"][:23] == plain["timestamp"][:23]
        assert list(plain) == list(line)[:4]
        assert (plain["level"], plain["logger"]) == (line["level"], line["logger"])


async def test_message_events_go_to_the_info_log_in_order(tmp_path: Path) -> None:
    logs = open_logs(tmp_path)
    for number in range(LOG_CHUNK + 10):
        logs.message_log.note(message_log.MessageAcknowledged, f"m-{number}", "bob")
    logs.stop()
    found = read(tmp_path / "info.log")
    assert [line["message_id"] for line in found] == [f"m-{n}" for n in range(LOG_CHUNK + 10)]
    assert (tmp_path / "error.log").read_text() == ""


async def test_message_events_have_the_wording_of_1x(tmp_path: Path) -> None:
    """The lines use the sentences of the 1.x documentation."""
    logs = open_logs(tmp_path)
    logs.message_log.note(
        message_log.MessagePublished, "m-1", "ann", "my_exchange", "my_key", ("my_queue",)
    )
    logs.message_log.note(message_log.MessagePublished, "m-2", "ann", "x", "k", ("p", "q"))
    logs.message_log.note(message_log.MessageDelivered, "m-1", "bob", "my_queue")
    logs.message_log.note(message_log.MessageAcknowledged, "m-1", "bob")
    logs.stop()
    assert [(line["message"], line["event"]) for line in read(tmp_path / "info.log")] == [
        (
            "Published message m-1 to queue 'my_queue' via exchange 'my_exchange'",
            "message published",
        ),
        ("Published message m-2 to queues 'p', 'q' via exchange 'x'", "message published"),
        ("Delivered message m-1 from queue 'my_queue'", "message delivered"),
        (
            "Message m-1 acknowledged by client, removed from queues and status",
            "message acknowledged",
        ),
    ]


async def test_a_single_message_event_is_written_without_a_flush(tmp_path: Path) -> None:
    logs = open_logs(tmp_path)
    logs.message_log.note(message_log.BatchDelivered, "00ff", "bob", "q", 7)
    async with asyncio.timeout(TIMEOUT):
        while not (tmp_path / "info.log").read_text():
            await asyncio.sleep(0.01)
    (line,) = read(tmp_path / "info.log")
    assert (line["batch_id"], line["queue"], line["messages"]) == ("00ff", "q", 7)
    logs.stop()
    assert logs.stats() == {"lines_dropped": 0, "write_failures": 0, "lines_waiting": 0}


@pytest.mark.parametrize("members", [{"messages": False}, {"level": "warning"}, {"level": "error"}])
async def test_the_message_log_can_be_switched_off(tmp_path: Path, members: dict[str, Any]) -> None:
    logs = open_logs(tmp_path, **members)
    assert not logs.message_log.wanted
    logs.message_log.note(message_log.MessageAcknowledged, "m", "bob")
    logs.stop()
    assert (tmp_path / "info.log").read_text() == ""


@pytest.mark.extended
async def test_files_are_rotated_by_their_size(tmp_path: Path) -> None:
    logs = open_logs(tmp_path, max_size_mb=0.5, backups=100)
    for number in range(12_000):
        logs.message_log.note(message_log.MessageAcknowledged, f"m-{number:05}", "bob")
    logs.stop()
    files = sorted(tmp_path.glob("info.log*"))
    assert len(files) > 3
    assert all(path.stat().st_size <= 0.5 * limits.MIB for path in files)
    found = sorted(line["message_id"] for path in files for line in read(path))
    assert found == [f"m-{n:05}" for n in range(12_000)]


async def test_a_stalled_disk_costs_lines_and_no_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq.server.monitoring.logs.LOG_NOTES", 2000)
    stalled, begun = threading.Event(), threading.Event()
    real = JsonFormatter.format

    def slow(self: JsonFormatter, record: logging.LogRecord) -> str:
        begun.set()
        assert stalled.wait(TIMEOUT)
        return real(self, record)

    monkeypatch.setattr(JsonFormatter, "format", slow)
    logs = open_logs(tmp_path)
    for number in range(5000):
        logs.message_log.note(message_log.MessageAcknowledged, f"m-{number}", "bob")
    assert await asyncio.to_thread(begun.wait, TIMEOUT)
    dropped = logs.stats()["lines_dropped"]
    assert dropped >= 3000 - LOG_CHUNK
    assert logs.stats()["lines_waiting"] <= 2000 + 1
    stalled.set()
    logs.stop()
    *kept, said = read(tmp_path / "info.log")
    assert len(kept) + logs.dropped == 5000
    assert said["message"].startswith(f"{logs.dropped} log lines were dropped")


def test_without_anybody_who_listens_nothing_is_noted() -> None:
    silent = MessageLog()
    silent.note(message_log.MessageAcknowledged, "m", "bob")  # and needs no event loop
    silent.flush()
    assert not silent.wanted
