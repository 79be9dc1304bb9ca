"""An outage is logged at its beginning, for each new reason, as a rare reminder, and at its end."""

from types import SimpleNamespace

import pytest

from ciphermq._common import clock
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq._common.telemetry.outage_log import BURST, REFILL, REMINDER

DAY = 86_400


@pytest.fixture
def time(monkeypatch):
    source = SimpleNamespace(now=5.0, monotonic=lambda: source.now)
    monkeypatch.setattr(clock, "source", source)
    return source


@pytest.fixture
def outage(time):
    return OutageLog(get_logger("client"), "it works again", place="db")


def lines(caplog):
    return [(record.levelname, record.getMessage()) for record in caplog.records]


def test_the_beginning_each_new_reason_and_the_end_are_logged(outage, time, caplog):
    outage.end()
    for reason in ["refused"] * 20 + ["starting", "refused"] * 20:
        outage.error("it fails", reason=reason)
        time.now += 1
    outage.end()
    outage.end()
    outage.warning("it fails", reason="refused")
    assert lines(caplog) == [
        ("ERROR", "it fails place=db reason=refused"),
        ("ERROR", "it fails place=db reason=starting"),
        ("WARNING", "it works again place=db outage_seconds=60"),
        ("WARNING", "it fails place=db reason=refused"),
    ]


def test_a_lasting_outage_is_recalled_with_its_duration(outage, time, caplog):
    for _ in range(DAY // 10):
        outage.error("it fails", reason="refused")
        time.now += 10
    assert len(caplog.records) == DAY / REMINDER
    assert caplog.records[2].getMessage().endswith(f"outage_seconds={2 * REMINDER:.0f}")


def test_another_class_of_exception_is_a_new_reason(outage, caplog):
    for error in (KeyError(1), KeyError(2), OSError(), KeyError(3)):
        outage.error("it fails", exc_info=error)
    assert [record.exc_info[0] for record in caplog.records] == [KeyError, OSError]


def test_a_reason_whose_text_always_differs_is_logged_at_a_bounded_rate(outage, time, caplog):
    for port in range(3600):
        outage.error("it fails", reason=f"reset from port {port}")
        time.now += 1
    assert BURST < len(caplog.records) <= BURST + 3600 / REFILL


def test_a_flapping_activity_is_logged_at_a_bounded_rate_and_in_pairs(outage, time, caplog):
    for _ in range(3600):
        outage.error("it fails", reason="refused")
        outage.end()
        time.now += 1
    levels = [level for level, _ in lines(caplog)]
    assert levels == ["ERROR", "WARNING"] * (len(levels) // 2)
    assert BURST < len(levels) / 2 <= BURST + 3600 / REFILL


def test_an_outage_that_follows_flapping_is_logged_once_it_lasts(outage, time, caplog):
    for _ in range(2 * BURST):
        outage.error("it fails", reason="refused")
        outage.end()
    caplog.clear()
    for _ in range(int(REFILL) + 1):
        outage.error("it fails", reason="refused")
        time.now += 1
    assert len(caplog.records) == 1


def test_a_flapping_failure_does_not_hide_a_second_one(outage, time, caplog):
    for second in range(1000):
        outage.error("it fails", reason="deadlock")
        if second == 999:
            outage.error("it fails", reason="the disk is full")
        outage.end()
        time.now += 1
    assert "the disk is full" in caplog.text


def test_an_exception_from_another_line_is_a_new_reason(outage, caplog):
    def first_bug():
        raise KeyError("first")

    def second_bug():
        raise KeyError("second")

    for work in (first_bug, first_bug, second_bug, first_bug):
        with pytest.raises(KeyError) as raised:
            work()
        outage.error("it fails", exc_info=raised.value)
    assert [record.exc_info[1].args[0] for record in caplog.records] == ["first", "second"]


def test_failures_days_apart_are_not_reported_as_one_long_outage(time, caplog):
    failures = OutageLog(get_logger("client"), None)
    for _ in range(2):
        failures.error("it fails", reason="refused")
        time.now += DAY
    assert lines(caplog) == [("ERROR", "it fails reason=refused")] * 2
