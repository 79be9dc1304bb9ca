"""What is seen of a move that is under way."""

from __future__ import annotations

import asyncio
import io
import os

import pytest

from ciphermq.errors import ConnectFailed, MoveError, MoveStopped
from ciphermq.proxy.migration import progress
from ciphermq.proxy.migration.progress import ProgressBars, ProgressLines, report_while

pytestmark = pytest.mark.extended


def test_progress_lines_show_each_step_and_the_total() -> None:
    out = io.StringIO()
    lines = ProgressLines(out)
    lines.step("Pause")
    lines.begin(2000)
    lines.moved(1500, "")
    lines.end()
    said = out.getvalue().splitlines()
    assert said[0] == "Pause"
    assert said[-1].startswith("  1,500 messages moved in ")


def test_a_move_goes_on_when_nobody_reads_its_progress_any_more() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    with io.TextIOWrapper(io.FileIO(writing, "w")) as pipe:
        lines = ProgressLines(pipe)
        lines.step("Pause")
        lines.end()
    assert lines.now == "Pause"


def test_a_progress_line_shows_why_a_move_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "_EVERY", 0.0)
    out = io.StringIO()
    lines = ProgressLines(out)
    lines.begin(2000)
    lines.moved(1000, "farm green accepts no messages: low on memory")
    (line,) = out.getvalue().splitlines()
    assert line.startswith("  1,000 of 2,000 messages, ")
    assert line.endswith("; farm green accepts no messages: low on memory")


def test_a_terminal_gets_a_progress_bar(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert isinstance(progress.choose(), ProgressLines)
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    bars = progress.choose()
    assert isinstance(bars, ProgressBars)
    for _ in range(2):  # a second sweep finds a few more
        bars.begin(10)
        bars.moved(7, "")
        bars.end()
    assert capsys.readouterr().err.count("7 messages moved in") == 2


async def test_reports_go_on_after_a_restart_of_the_proxy_and_end_with_an_old_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(progress, "_EVERY", 0.01)
    lines, said = ProgressLines(io.StringIO()), list[str]()
    trouble: list[Exception] = [ConnectFailed("it restarts")]

    async def report(text: str) -> None:
        said.append(text)
        if trouble:
            raise trouble.pop()

    async def work() -> int:
        lines.step("Copy")
        lines.begin(10)
        lines.moved(5, "low on memory")
        while said[-1:] != ["Copy: 5 of 10 messages; low on memory"]:
            await asyncio.sleep(0)
        raise MoveStopped("the disk is full")

    with pytest.raises(MoveStopped):
        await report_while(work(), lines, report)
    assert said[-1] == "Stopped: the disk is full"
    said.clear()
    trouble.append(MoveError("VHOST MOVING was not understood"))
    assert await report_while(asyncio.sleep(0.05, 3), lines, report) == 3
    assert len(said) == 1
