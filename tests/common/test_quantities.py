"""The parsers of durations, sizes and times."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq._common.quantities import parse_duration, parse_size, parse_time, to_seconds
from ciphermq.errors import UsageError

NOW = datetime(2027, 1, 10, 23, 30, tzinfo=UTC)
"""In Berlin it is the next day already."""
TIMES = st.datetimes(datetime(1980, 1, 1), datetime(2200, 1, 1))  # noqa: DTZ001
ZONES = st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))


@pytest.fixture(scope="module", autouse=True)
def in_berlin() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90", 90),
        ("1e3", 1000),
        ("1_000", 1000),
        (".5", 0.5),
        ("250ms", 0.25),
        ("1.5s", 1.5),
        (" 5 min\r\n", 300),
        ("5\N{NO-BREAK SPACE}Minutes\N{ZERO WIDTH SPACE}", 300),
        ("\N{FULLWIDTH DIGIT FIVE}m", 300),
        ("1h 30m", 5400),
        ("2H", 7200),
        ("1w2d", 777_600),
        ("P1DT5M", 86_700),
    ],
)
def test_durations_are_parsed_to_seconds(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


def test_a_bare_number_has_the_unit_of_its_option() -> None:
    assert [parse_duration(text, "d") for text in ("2", "36h", "1w")] == [2, 1.5, 7]
    assert [parse_duration(text, "ms") for text in ("2", "1.1s")] == [2, 1100]
    assert [parse_size(text, "MiB") for text in ("0.5", "2GiB", "512 KiB")] == [0.5, 2048, 0.5]


def test_forever_only_where_it_is_allowed() -> None:
    for text in ("inf", "Infinity", "forever", "1e999"):
        assert parse_duration(text, forever=True) == math.inf
        with pytest.raises(UsageError):
            parse_duration(text)


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("4096", 4096),
        ("9007199254740993", 2**53 + 1),
        ("10.0", 10),
        ("10MB", 10**7),
        ("10 mb", 10**7),
        ("1.5GiB", 3 * 2**29),
        ("64Mi", 2**26),
        ("0.1KiB", 102),
        ("7 bytes", 7),
    ],
)
def test_sizes_are_parsed_to_bytes(text: str, size: int) -> None:
    assert (parse_size(text), type(parse_size(text))) == (size, int)


@pytest.mark.parametrize(
    ("text", "utc"),
    [
        ("2027-01-01", "2026-12-31T23:00"),
        ("2027-07-01 08:30", "2027-07-01T06:30"),
        ("2027/7/1 8:30 pm", "2027-07-01T18:30"),
        ("2027-01-01 12:05am", "2026-12-31T23:05"),
        ("2027-01-01t08:30z", "2027-01-01T08:30"),
        ("2027-01-01 08:30 UTC", "2027-01-01T08:30"),
        ("2027-01-01 08:30:15,5 +0200", "2027-01-01T06:30:15.5"),
        ("2027-01-01T08-05:00", "2027-01-01T13:00"),
        ("2027\N{EN DASH}01\N{EN DASH}01T08:30\N{MINUS SIGN}05:00", "2027-01-01T13:30"),
        ("20270101T0830Z", "2027-01-01T08:30"),
        ("2027-W01-1T08:30Z", "2027-01-04T08:30"),
        ("2027-07-01 08:30 America/New_York", "2027-07-01T12:30"),
        ("2027-10-31T02:30+01:00", "2027-10-31T01:30"),
        ("2027-09-05 America/Santiago", "2027-09-05T04:00"),  # a day without a midnight
        ("now", "2027-01-10T23:30"),
        ("yesterday", "2027-01-09T23:00"),
        ("today UTC", "2027-01-10T00:00"),
        ("Tomorrow at 08:00", "2027-01-12T07:00"),
        ("in 1h30m", "2027-01-11T01:00"),
        ("2 days ago", "2027-01-08T23:30"),
        ("@1800000000", "2027-01-15T08:00"),
    ],
)
def test_times_are_parsed_to_the_right_instant(text: str, utc: str) -> None:
    assert parse_time(text, now=NOW) == datetime.fromisoformat(f"{utc}Z")


def test_a_year_or_a_month_only_where_it_is_allowed() -> None:
    for text, start in (("2027", "2027-01-01"), ("2027-03", "2027-03-01")):
        assert parse_time(text, periods=True) == parse_time(start)
        with pytest.raises(UsageError):
            parse_time(text)


@pytest.mark.parametrize(
    ("parse", "text", "cause"),
    [
        (parse_duration, "5M", "minutes or months"),
        (parse_duration, "1 year", "vary in length"),
        (parse_duration, "1,5h", "comma"),
        (parse_duration, "1:30", "without units"),
        (parse_duration, "1h30", "no unit"),
        (parse_duration, "5m5m", "each unit once"),
        (parse_duration, "-5m", "negative"),
        (parse_duration, "-inf", "negative"),
        (parse_duration, "10MB", "unknown unit"),
        (parse_duration, "nan", "not a duration"),
        (parse_duration, "P1M", "not a duration"),
        (parse_duration, "10\N{SUPERSCRIPT THREE}", "not a duration"),
        (parse_duration, "", "not a duration"),
        (parse_duration, "1" * 101, "at most 100"),
        (parse_size, "10M", "10MB .* 10MiB"),
        (parse_size, "1,000", "comma"),
        (parse_size, "1.5", "whole number"),
        (parse_size, "10Mbit", "unknown unit"),
        (parse_size, "inf", "finite"),
        (parse_time, "2027-01-01 08.30", "colon"),
        (parse_time, "2027-01-01 08-15", "colon"),
        (parse_time, "2027-01-01 08:30.5", "colon"),
        (parse_time, "2027-01-01+02:00", "no time of day"),
        (parse_time, "03/04/2027", "day and month"),
        (parse_time, "31.12.2020", "day and month"),
        (parse_time, "08:30", "no day"),
        (parse_time, "2h", "'in 2h' or '2h ago'"),
        (parse_time, "2027-01-01 08:30 IST", "not the same time zone"),
        (parse_time, "2027-01-01 08:30 Europe/Nowhere", "unknown time zone"),
        (parse_time, "2027-03-28 02:30", "does not exist"),
        (parse_time, "2027-10-31 02:30", r"02:30:00\+02:00 or .*02:30:00\+01:00"),
        (parse_time, "2027-10-31 02:30 Europe/Berlin", "comes twice"),
        (parse_time, "2027-02-30", "day"),
        (parse_time, "2027-01-01 13:00 pm", "1..12"),
        (parse_time, "in 99999999999d", "not a time"),
    ],
)
def test_a_refusal_names_its_cause(parse: Callable[[str], object], text: str, cause: str) -> None:
    with pytest.raises(UsageError, match=cause):
        parse(text)


@given(st.floats(min_value=0, allow_infinity=False), st.sampled_from(["ms", "s", "d"]))
def test_a_bare_number_keeps_its_value(number: float, unit: str) -> None:
    assert parse_duration(repr(number), unit) == parse_size(repr(number), "MiB") == number


@given(st.lists(st.integers(0, 9999), min_size=5, max_size=5), st.sampled_from(["", " "]))
def test_a_duration_is_the_sum_of_its_parts(numbers: list[int], gap: str) -> None:
    units = {"d": "days", "h": "hours", "m": "minutes", "s": "seconds", "ms": "milliseconds"}
    text = gap.join(f"{n}{gap}{unit}" for n, unit in zip(numbers, units, strict=True))
    assert parse_duration(text) == to_seconds(
        timedelta(**dict(zip(units.values(), numbers, strict=True)))
    )


@given(st.integers(0, 10**9), st.integers(1, 4))
def test_a_size_is_exact(number: int, power: int) -> None:
    prefix = "kMGT"[power - 1]
    assert parse_size(f"{number}{prefix}B") == number * 1000**power
    assert parse_size(f"{number} {prefix}iB") == number * 1024**power


@given(
    TIMES,
    ZONES,
    st.sampled_from("T _-./x"),
    st.sampled_from(["hours", "minutes", "seconds", "milliseconds", "microseconds"]),
)
def test_iso_8601_is_read_as_python_reads_it(
    wall: datetime, zone: timezone, separator: str, precision: str
) -> None:
    text = wall.replace(tzinfo=zone).isoformat(separator, precision)
    assert parse_time(text) == datetime.fromisoformat(text)


@given(TIMES)
def test_a_time_without_a_zone_is_local(wall: datetime) -> None:
    if wall.replace(fold=0).timestamp() == wall.replace(fold=1).timestamp():
        assert parse_time(wall.isoformat()) == wall.astimezone()
    else:
        with pytest.raises(UsageError):
            parse_time(wall.isoformat())


PARTS = [
    *"0123456789-+.,:/@_ TZPWMedhms",
    *("0001-01-01", "9999-12-31", "2027-01-01", "T00:00", "T23:59", "in ", " ago", "today"),
    *("9" * 40, "inf", "MB", " Etc/", "GMT", " America/Argentina", "pm", "\0"),
]


@given(st.text() | st.lists(st.sampled_from(PARTS), max_size=8).map("".join))
def test_any_text_gives_a_value_or_a_usage_error(text: str) -> None:
    for parse in (parse_duration, parse_size):
        with suppress(UsageError):
            assert 0 <= parse(text) < math.inf
    with suppress(UsageError):
        assert parse_time(text, periods=True).utcoffset() is not None


@pytest.mark.parametrize("text", ["today-1", "tomorrow 8-9", "2027-01-01 8-5"])
def test_a_minus_that_may_be_an_offset_or_a_separator_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="ambiguous"):
        parse_time(text)


def test_a_point_that_may_separate_thousands_is_refused() -> None:
    with pytest.raises(UsageError, match="ambiguous"):
        parse_size("10.000")


def test_python_takes_no_text_for_seconds() -> None:
    with pytest.raises(UsageError, match="timedelta"):
        to_seconds("5s")
