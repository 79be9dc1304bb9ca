"""Durations, sizes and times as people type them: one parser each, for every option and setting.

A parser returns what was meant or raises `UsageError` with the cause. It never guesses: ``5M``,
``10G``, ``1,500`` and ``03/04/2027`` each have two common readings, so they are refused.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Mapping
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from fractions import Fraction
from typing import Final, cast, overload

from ciphermq.errors import UsageError

type Seconds = float | timedelta
"""A duration in the Python API: a number of seconds, or a `timedelta`."""

_LONGEST: Final = 100
"""The most characters in a value. No real value is longer, and the limit bounds the time that the
regular expressions take."""


@overload
def to_seconds(duration: Seconds) -> float:
    """Return a duration in seconds."""


@overload
def to_seconds(duration: Seconds | None) -> float | None:
    """Return None unchanged."""


def to_seconds(duration: Seconds | None) -> float | None:
    """Convert a `timedelta` to seconds, and return a number or None unchanged.

    The caller checks a number's range. Raises `UsageError` for text.
    """
    if isinstance(cast("object", duration), str):
        raise UsageError(f"a duration is a number of seconds or a timedelta, not {duration!r}")
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


# --- durations and sizes -------------------------------------------------------------------------

_DURATION_UNITS: Final[Mapping[str, Fraction]] = {
    name: Fraction(seconds)
    for names, seconds in (
        ("ms msec msecs millisecond milliseconds", Fraction(1, 1000)),
        ("s sec secs second seconds", 1),
        ("m min mins minute minutes", 60),
        ("h hr hrs hour hours", 3600),
        ("d day days", 86_400),
        ("w week weeks", 7 * 86_400),
    )
    for name in names.split()
}
_CALENDAR_UNITS: Final = frozenset({"mo", "mon", "month", "months", "y", "yr", "year", "years"})

_SIZE_UNITS: Final[Mapping[str, int]] = {
    **dict.fromkeys(("b", "byte", "bytes"), 1),
    **{f"{prefix}b": 1000**power for power, prefix in enumerate("kmgt", 1)},
    **{f"{prefix}i{b}": 1024**power for power, prefix in enumerate("kmgt", 1) for b in ("b", "")},
}

_NUMBER: Final = r"(?:[0-9]+(?:_[0-9]+)*(?:\.[0-9]+)?|\.[0-9]+)"
_TERM: Final = re.compile(rf"({_NUMBER}) ?([A-Za-z]+) ?")
_ISO_DURATION: Final = re.compile(
    rf"P(?:({_NUMBER})W)?(?:({_NUMBER})D)?(?:T(?:({_NUMBER})H)?(?:({_NUMBER})M)?(?:({_NUMBER})S)?)?"
)


def parse_duration(text: str, unit: str = "s", *, forever: bool = False) -> float:
    """Parse a duration such as ``90``, ``250ms``, ``1h30m``, ``2 days`` or ``PT5M``.

    Args:
        text: What was typed.
        unit: The unit of a bare number, and of the result: ``ms``, ``s``, ``m``, ``h`` or ``d``.
        forever: Whether ``inf`` and ``forever`` are allowed; their result is `math.inf`.

    Returns:
        The duration in `unit`, never negative.

    Raises:
        UsageError: The text is no duration, or is ambiguous.
    """
    typed = _clean(text)
    number = math.inf if typed.lower() == "forever" else _bare_number(typed)
    if number == math.inf and not forever:
        raise UsageError(f"{typed!r} is not allowed here: give a finite duration")
    if number is not None:
        return number
    return float(_seconds_of(typed) / _DURATION_UNITS[unit])


def _seconds_of(typed: str) -> Fraction:
    """Return the seconds of a duration in which every number has a unit."""
    if (iso := _ISO_DURATION.fullmatch(typed)) and any(iso.groups()):
        terms = [(n, name) for n, name in zip(iso.groups(), "wdhms", strict=True) if n]
    elif re.fullmatch(rf"(?:{_TERM.pattern})+", typed):
        terms = _TERM.findall(typed)
    elif re.fullmatch(r"[0-9]+(:[0-9]+)+", typed):
        raise UsageError(f"{typed!r} is ambiguous without units: write it like 1h30m or 1m30s")
    elif re.fullmatch(rf"(?:{_TERM.pattern})+{_NUMBER}", typed):
        raise UsageError(f"{typed!r} has no unit after its last number: write it like 1h30m")
    else:
        raise UsageError(f"{typed!r} is not a duration: write it like 30s, 5m, 1h30m or 7d")
    factors = [_duration_unit(name, typed) for _, name in terms]
    if factors != sorted(set(factors), reverse=True):
        raise UsageError(f"{typed!r} must have each unit once, the largest first, like 1h30m")
    return sum((Fraction(n) * f for (n, _), f in zip(terms, factors, strict=True)), Fraction())


def _duration_unit(name: str, typed: str) -> Fraction:
    if name == "M":
        raise UsageError(f"{typed!r} is ambiguous: M may be minutes or months; write m, or days")
    if name.lower() in _CALENDAR_UNITS:
        raise UsageError(f"{typed!r} is ambiguous: months and years vary in length; write days")
    if name.lower() not in _DURATION_UNITS:
        raise UsageError(f"{typed!r} has the unknown unit {name!r}: use ms, s, m, h, d or w")
    return _DURATION_UNITS[name.lower()]


def parse_size(text: str, unit: str = "B") -> float:
    """Parse a size such as ``4096``, ``10MB`` (powers of 1000) or ``1.5 GiB`` (powers of 1024).

    Args:
        text: What was typed.
        unit: The unit of a bare number, and of the result, such as ``B`` or ``MiB``.

    Returns:
        The size in `unit`, never negative. A size in bytes is an `int`; a fraction of a byte, as
        in ``0.1KiB``, is dropped.

    Raises:
        UsageError: The text is no size, or is ambiguous.
    """
    typed = _clean(text)
    per_unit = _SIZE_UNITS[unit.lower()]
    number = _bare_number(typed)
    if number == math.inf:
        raise UsageError(f"{typed!r} is not allowed here: give a finite size")
    if number is not None and per_unit > 1:
        return number
    if number is not None:
        if re.fullmatch(r"\d+\.\d{3}", typed):
            raise UsageError(f"{typed!r} is ambiguous: write it without a separator, or a unit")
        if not number.is_integer():
            raise UsageError(f"{typed!r} is not a whole number of bytes: is its unit missing?")
        return int(typed) if typed.isdecimal() else int(number)
    term = _TERM.fullmatch(typed)
    if term is None:
        raise UsageError(f"{typed!r} is not a size: write it like 4096, 10MB or 1.5GiB")
    digits, name = term.groups()
    if name.upper() in {"K", "M", "G", "T"}:
        raise UsageError(
            f"{typed!r} is ambiguous: write {digits}{name.upper()}B for powers of 1000, or "
            f"{digits}{name.upper()}iB for powers of 1024"
        )
    if name.lower() not in _SIZE_UNITS:
        raise UsageError(
            f"{typed!r} has the unknown unit {name!r}: use B, kB, MB, GB, TB, KiB, MiB, GiB or TiB"
        )
    size = int(Fraction(digits) * _SIZE_UNITS[name.lower()])
    return size if per_unit == 1 else size / per_unit


def _clean(text: str) -> str:
    """Return `text` without the artefacts of copying from a document.

    The artefacts are no-break spaces, invisible characters, full-width digits and typographic
    dashes.
    """
    if len(text) > _LONGEST:
        raise UsageError(f"the value has {len(text)} characters; at most {_LONGEST} are allowed")
    plain = (_plain(each) for each in text if unicodedata.category(each) != "Cf")
    return " ".join("".join(plain).split())


def _plain(character: str) -> str:
    if character == "\N{MINUS SIGN}" or unicodedata.category(character) == "Pd":
        return "-"
    # Only full-width characters are normalised. Applied to all characters, NFKC would turn "10³"
    # into "103".
    if unicodedata.east_asian_width(character) == "F":
        return unicodedata.normalize("NFKC", character)
    return character


def _bare_number(typed: str) -> float | None:
    """Return the number in `typed`, or None if it contains anything else, such as a unit."""
    if re.search(r"[0-9],[0-9]", typed):
        raise UsageError(
            f"{typed!r} is ambiguous: a comma may mark decimals or thousands; write it like 1.5 or "
            "1500"
        )
    try:
        number = float(typed)
    except ValueError:
        number = math.nan
    if number < 0 or (math.isnan(number) and re.match(r"- ?[0-9.]", typed)):
        raise UsageError(f"{typed!r} is negative")
    return None if math.isnan(number) else abs(number)


# --- times ---------------------------------------------------------------------------------------

_TIME_FORMS: Final = (
    "write it like 2027-01-01T08:00 (local time), 2027-01-01T08:00Z, 2027-01-01T08:00+02:00, "
    "'tomorrow 08:00', 'in 2h' or '2h ago'"
)
_DAYS: Final = {"yesterday": -1, "today": 0, "tomorrow": 1}
_DATE: Final = re.compile(
    r"(?P<word>yesterday|today|tomorrow)"
    r"|(?P<year>\d{4})(?P<mark>[-/.])(?P<month>\d\d?)(?P=mark)(?P<day>\d\d?)(?!\d)"
    r"|(?P<iso>\d{8}|\d{4}-W\d\d(?:-\d)?|\d{4}W\d\d\d?)(?!\d)",
    re.ASCII | re.IGNORECASE,
)
_CLOCK: Final = re.compile(
    r"(?:, | at |[^\d+])"
    r"(?:(?P<compact>\d{4}|\d{6})|(?P<clock>\d\d?(?::\d\d){0,2}))(?![\d:])"
    r"(?:[.,](?P<fraction>\d+))?(?: ?(?P<half>[ap]m)\b)?",
    re.ASCII | re.IGNORECASE,
)
_OFFSET: Final = re.compile(r"([+-])([01]\d|2[0-3]|\d)(?::?([0-5]\d)(?::?([0-5]\d))?)?", re.ASCII)


def parse_time(text: str, *, now: datetime | None = None, periods: bool = False) -> datetime:
    """Parse a point in time.

    The forms are ISO 8601 (``2027-01-01``, ``2027-01-01 08:00``, ``2027-01-01T08:00:00+02:00``),
    ``yesterday``, ``today`` or ``tomorrow`` in place of the date, ``now``, ``in 2h``, ``2h ago``
    and ``@`` with Unix seconds. A zone is ``Z``, ``UTC``, an offset or a name such as
    ``Europe/Berlin``; without one the time is local. A date alone means the start of that day.

    Args:
        text: What was typed.
        now: The present, with a time zone. Default: the system's clock.
        periods: Whether ``2027`` and ``2027-01`` are allowed; they mean the start of the period.

    Returns:
        The time, with a time zone.

    Raises:
        UsageError: The text is no time, or is ambiguous, as a local time is in the hour that
            repeats when the clocks go back.
    """
    typed = _clean(text)
    if periods and re.fullmatch(r"[0-9]{4}(-[0-9]{2})?", typed):
        typed = f"{typed}-01-01"[: len("2027-01-01")]
    now = now or datetime.now(UTC)
    try:
        found = _relative_time(typed, now) or _calendar_time(typed, now)
        found.astimezone(UTC)  # raises OverflowError if the time is out of range in UTC
    except (ValueError, OverflowError, OSError) as error:
        raise UsageError(f"{typed!r} is not a time: {error}") from None
    return found


def _relative_time(typed: str, now: datetime) -> datetime | None:
    if typed.lower() == "now":
        return now
    if re.fullmatch(r"@[0-9]+(\.[0-9]+)?", typed):
        return datetime.fromtimestamp(float(typed[1:]), UTC)
    if found := re.fullmatch(r"in (.+)|(.+) ago", typed, re.IGNORECASE):
        distance = timedelta(seconds=float(_seconds_of(found[1] or found[2])))
        return now.astimezone(UTC) + (distance if found[1] else -distance)
    return None


def _calendar_time(typed: str, now: datetime) -> datetime:
    day = _DATE.match(typed)
    if day is None:
        raise UsageError(f"{typed!r} {_why_no_date(typed)}")
    clock = _CLOCK.match(typed, day.end())
    rest = typed[(clock or day).end() :]
    # Refuse a time of day such as 08-15. People usually mean 08:15, but ISO 8601 reads it as 08:00
    # with a UTC offset. Likewise, 08.30 is not accepted, because ISO 8601 reads it as 8.3 hours.
    if clock and clock["clock"] and clock["clock"].isdigit() and re.fullmatch(r"-\d\d?", rest):
        raise UsageError(
            f"{typed!r} is ambiguous: write hours and minutes with a colon, like 08:30"
        )
    if clock and day["word"] and clock[0].startswith("-"):
        raise UsageError(
            f"{typed!r} is ambiguous: write a space before a time of day, or a time like '1d ago'"
        )
    if not clock and rest.startswith(("+", "-")):
        raise UsageError(f"{typed!r} has an offset but no time of day: {_TIME_FORMS}")
    time_of_day = _time_of_day(clock, typed) if clock else time()
    zone = _zone(rest.strip(), typed)
    if day["word"]:
        when = now.astimezone(zone).date() + timedelta(days=_DAYS[day["word"].lower()])
    elif day["iso"]:
        when = date.fromisoformat(day["iso"].upper())
    else:
        when = date(int(day["year"]), int(day["month"]), int(day["day"]))
    return _in_zone(datetime.combine(when, time_of_day, zone), typed, exact=clock is not None)


def _why_no_date(typed: str) -> str:
    if re.match(r"\d\d?[-/.]\d\d?[-/.]\d\d", typed):
        return "is ambiguous, since the order of day and month varies: write it like 2027-01-31"
    if re.fullmatch(r"\d\d?:\d\d.*", typed):
        return f"names no day: write 'today {typed}', 'tomorrow {typed}' or a date before it"
    if re.fullmatch(rf"[+-]?(?:{_TERM.pattern})+", typed):
        bare = typed.lstrip("+-")
        return f"is not a time: for a duration from now, write 'in {bare}' or '{bare} ago'"
    return f"is not a time: {_TIME_FORMS}"


def _time_of_day(clock: re.Match[str], typed: str) -> time:
    parts = re.findall(r"\d\d?", clock["compact"] or clock["clock"])
    if clock["fraction"] and len(parts) < len(("hour", "minute", "second")):
        raise UsageError(
            f"{typed!r} is ambiguous: write hours, minutes and seconds with colons, like 08:30"
        )
    hour, minute, second = (int(part) for part in [*parts, "0", "0"][:3])
    if clock["half"]:
        if not 1 <= hour <= 12:
            raise ValueError("with am or pm the hour must be in 1..12")
        hour = hour % 12 + (12 if clock["half"].lower() == "pm" else 0)
    return time(hour, minute, second, int((clock["fraction"] or "").ljust(6, "0")[:6]))


def _zone(name: str, typed: str) -> tzinfo | None:
    """Return the time zone called `name`, or None for local time."""
    if not name:
        return None
    if name.upper() in {"Z", "UTC", "GMT"}:
        return UTC
    if offset := _OFFSET.fullmatch(name):
        hours, minutes, seconds = (int(part or 0) for part in offset.groups()[1:])
        east = timedelta(hours=hours, minutes=minutes, seconds=seconds)
        return timezone(east if offset[1] == "+" else -east)
    if re.fullmatch(r"[A-Za-z]+(/[\w+-]+)+", name, re.ASCII):
        import zoneinfo

        try:
            return zoneinfo.ZoneInfo(name)
        except zoneinfo.ZoneInfoNotFoundError:
            raise UsageError(f"{typed!r} has the unknown time zone {name!r}") from None
    if re.fullmatch(r"[A-Z]{2,5}([+-][0-9:]+)?", name):
        raise UsageError(
            f"{typed!r} is ambiguous: {name} is not the same time zone everywhere; write an offset "
            "such as +02:00, or a name such as Europe/Berlin"
        )
    raise UsageError(f"{typed!r} is not a time: {_TIME_FORMS}")


def _in_zone(wall: datetime, typed: str, *, exact: bool) -> datetime:
    """Convert the wall-clock time `wall` to a time with a fixed UTC offset.

    With `exact`, a time that daylight saving skips or repeats is refused. Without `exact`, `wall`
    means the start of a day, which exists even where the clocks skip midnight.
    """
    first, second = (wall.replace(fold=fold).timestamp() for fold in (0, 1))
    if exact and first > second:
        raise UsageError(f"{typed!r} does not exist: the clocks go forward at that time")
    earlier, later = (_with_offset(each, wall) for each in (first, second))
    if exact and first < second:
        raise UsageError(
            f"{typed!r} is ambiguous: the clocks go back, so it comes twice; write "
            f"{earlier.isoformat()} or {later.isoformat()}"
        )
    return earlier


def _with_offset(timestamp: float, wall: datetime) -> datetime:
    # Convert only the whole seconds, and add the microseconds back afterwards. A float timestamp
    # would lose them for dates in distant years.
    seconds = round(timestamp - wall.microsecond / 1e6)
    found = datetime.fromtimestamp(seconds, UTC).astimezone(wall.tzinfo)
    offset = found.utcoffset() or timedelta()
    return found.replace(microsecond=wall.microsecond, tzinfo=timezone(offset), fold=0)
