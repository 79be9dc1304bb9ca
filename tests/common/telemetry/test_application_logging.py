"""What the application's log handlers get, and what their failures do."""

from __future__ import annotations

import asyncio
import logging
import traceback
from dataclasses import dataclass

import pytest
from django.views.debug import ExceptionReporter

from ciphermq._common import background
from ciphermq._common.telemetry import get_logger
from ciphermq.database.failures import causes
from support.sql.databases import django_connection

log = get_logger("example")


def fail(*_):
    raise OSError("the log's disk is full")


@pytest.mark.parametrize("level", ["debug", "info", "warning", "error", "critical", "exception"])
@pytest.mark.parametrize("part", ["emit", "filter"])
def test_a_record_whose_handler_raises_goes_to_stderr(part, level, caplog, capsys, monkeypatch):
    caplog.set_level(logging.DEBUG, "ciphermq")
    monkeypatch.setattr(caplog.handler, part, fail)
    getattr(log, level)("an event", queue="billing", password="hunter2")
    printed = capsys.readouterr().err
    assert all(each in printed for each in ("an event", "queue=billing", "disk is full"))
    assert "hunter2" not in printed


@dataclass(frozen=True)
class FrozenError(Exception):
    code: int


def raised(error: Exception, cause: Exception | None = None) -> Exception:
    try:
        raise error from cause
    except Exception as caught:  # noqa: BLE001
        return caught


def test_a_logged_exception_keeps_its_lines_and_loses_its_variables(caplog):
    member = raised(KeyError("member"), raised(FrozenError(7)))
    group = raised(ExceptionGroup("all", [member]))
    group.__context__ = raised(ValueError("context"), group)  # a cycle

    def lines():
        return [[*map(tuple, traceback.extract_tb(each.__traceback__))] for each in causes(group)]

    before = lines()
    log.error("failed", exc_info=group)
    assert caplog.records[0].exc_info == (ExceptionGroup, group, group.__traceback__)
    assert lines() == before
    frames = [it for each in causes(group) for it, _ in traceback.walk_tb(each.__traceback__)]
    assert [(dict(each.f_locals), each.f_back) for each in frames] == [({}, None)] * 4
    assert {each.f_globals["__name__"] for each in frames} == {__name__}
    assert not any("log" in each.f_globals for each in frames)


def test_djangos_error_report_shows_a_logged_exception(caplog):
    django_connection("postgresql://")  # only to configure Django
    log.error("failed", exc_info=raised(KeyError()))
    (frame,) = ExceptionReporter(None, *caplog.records[0].exc_info).get_traceback_frames()
    assert frame["context_line"].strip() == "raise error from cause"
    assert not frame["vars"]


async def test_a_failed_task_is_logged_and_restarted_until_it_returns(caplog):
    errors = [KeyError(), OSError()]

    async def work(left):
        if left:
            raise left.pop(0)

    await background.restarting(work, errors.copy())
    assert [(it.levelname, it.exc_info[1]) for it in caplog.records] == [
        ("ERROR", each) for each in errors
    ]


async def test_a_task_whose_clean_up_fails_after_its_cancellation_ends():
    async def work():
        try:
            asyncio.current_task().cancel()
            await asyncio.Event().wait()
        finally:
            fail()

    with pytest.raises(OSError, match="disk"):
        await asyncio.create_task(background.restarting(work))


def test_an_error_that_python_fails_to_format_goes_to_stderr(tmp_path, capsys, monkeypatch):
    """Python 3.15.1 imports the package again while it formats the error."""
    (package := tmp_path / "broken_reports").mkdir()
    (package / "__init__.py").write_text("import broken_reports.missing")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(logging.getLogger(), "handlers", [logging.StreamHandler()])
    with pytest.raises(ModuleNotFoundError) as raised:
        __import__("broken_reports")
    get_logger("client").error("the handler has failed", exc_info=raised.value)
    said = capsys.readouterr().err
    assert "the handler has failed" in said
    assert "ModuleNotFoundError: No module named 'broken_reports.missing'" in said
