"""Parsers for options that take a duration, a size or a time: ``typer.Option(parser=…)``.

Each parser checks its own range, so that an error shows the limit with its unit.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime

import typer

from ciphermq._common.quantities import parse_duration, parse_size, parse_time
from ciphermq.errors import UsageError


@dataclass(frozen=True, kw_only=True)
class DurationParser:
    """Parses a duration such as ``90s``, and returns it in `unit`.

    A number that is typed without a unit is taken to be in `unit` too.
    """

    unit: str = "s"
    min: float = 0
    max: float = math.inf
    whole: bool = False
    """Whether to return an `int`, and refuse a duration that is not a whole number of `unit`."""
    forever: bool = False
    """Whether ``inf`` and ``forever`` are allowed."""

    __name__ = "duration"  # Typer expects a parser to have a function's `__name__`

    def __call__(self, typed: str | float) -> float:
        """Parse what was typed. Typer passes the option's default through here too."""
        with _as_bad_parameter():
            value = parse_duration(str(typed), self.unit, forever=self.forever)
        _check_range(typed, value, self.min, self.max, self.unit)
        if self.whole and not value.is_integer():
            raise typer.BadParameter(f"{typed!r} is not a multiple of 1{self.unit}")
        return int(value) if self.whole else value


@dataclass(frozen=True, kw_only=True)
class SizeParser:
    """Parses a size such as ``10MB``, and returns bytes. A number without a unit means bytes."""

    min: int = 0
    max: int = 2**63 - 1  # the largest integer that the protocol and the catalog hold

    __name__ = "size"

    def __call__(self, typed: str | int) -> int:
        """Parse what was typed, or the option's default."""
        with _as_bad_parameter():
            value = int(parse_size(str(typed)))
        _check_range(typed, value, self.min, self.max, "B")
        return value


@dataclass(frozen=True, kw_only=True)
class TimeParser:
    """Parses a time into a `datetime` with a time zone."""

    periods: bool = False
    """Whether ``2027`` and ``2027-01`` are allowed. They mean the start of that period."""

    __name__ = "time"

    def __call__(self, typed: str | datetime) -> datetime:
        """Parse what was typed, or the option's default."""
        with _as_bad_parameter():
            return parse_time(str(typed), periods=self.periods)


@contextmanager
def _as_bad_parameter() -> Iterator[None]:
    """Turn a `UsageError` into Typer's `BadParameter`, so that Typer adds the option's name."""
    try:
        yield
    except UsageError as error:
        raise typer.BadParameter(str(error)) from None


def _check_range(typed: object, value: float, least: float, most: float, unit: str) -> None:
    if value < least:
        raise typer.BadParameter(f"{typed!r} is less than the minimum, {least}{unit}")
    if value > most:
        raise typer.BadParameter(f"{typed!r} is more than the maximum, {most}{unit}")
