"""Requests from the supervisor to real worker processes."""

from __future__ import annotations

from typing import Any

import pytest

from ciphermq.errors import ProxyError
from ciphermq.proxy.messages import AskReport, Begin
from ciphermq.proxy.model import Configuration
from ciphermq.proxy.supervisor import workers
from ciphermq.proxy.supervisor.numbering import SessionNumbers
from ciphermq.proxy.supervisor.workers import WorkerPool

pytestmark = pytest.mark.extended


def beginning(number: int) -> tuple[Begin, list[int]]:
    begin = Begin(
        worker=number,
        workers=2,
        follows_names=True,
        configuration=Configuration(),
        console_level=0,
        file_level=0,
        log_as_json=False,
        listeners=(),
    )
    return begin, [SessionNumbers.begin(1).descriptor]


async def heard(worker: int, message: Any) -> None:
    return None


async def test_all_workers_are_asked_before_any_answer_is_awaited() -> None:
    """A change is sent to the workers that exist when it is made. Later workers start with it."""
    crew = WorkerPool(2, beginning, heard, lambda _: None)
    await crew.start()
    try:
        asked: list[int] = []

        def question(worker: int) -> AskReport:
            asked.append(worker)
            return AskReport()

        answers = crew.ask_all(question)
        assert asked == [0, 1]
        assert [report.next_id for report in await answers] == [1, 1]
    finally:
        await crew.stop()


async def test_a_worker_that_starts_too_slowly_is_reported_with_the_timeout(monkeypatch) -> None:
    monkeypatch.setattr(workers, "PROXY_WORKER_START", 0)
    pool = WorkerPool(1, beginning, heard, lambda _: None)
    try:
        with pytest.raises(ProxyError, match=r"\b0 s\b"):
            await pool.start()
    finally:
        await pool.stop()
