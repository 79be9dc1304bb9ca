"""Checks the arguments of public calls, before the call changes any state.

Each function takes the argument's name and its value. It returns the value to use, or raises a
`UsageError` that names the argument. The error never quotes text or bytes, because they may be a
payload that was passed in the wrong place. The exception is text that was passed as a time.
"""

from __future__ import annotations

import math
import os
from collections.abc import AsyncIterable, Iterable, Mapping
from datetime import datetime, timedelta
from enum import Enum
from pathlib import Path
from typing import Any, Final, SupportsFloat, SupportsIndex
from uuid import UUID

from ciphermq.errors import UsageError

_LONGEST_NAME: Final = 1024
"""The longest name, in characters. The broker has lower limits and explains them when it refuses a
name. This limit only ensures that a request, and a refusal that quotes its names, fit in a frame.
"""

_LARGEST: Final = (1 << 63) - 1
"""The largest integer that a protocol frame or a database column can hold."""


def wrong(argument: str, expected: str, value: object, *, quote: bool = False) -> UsageError:
    """Return the error for an argument whose value is not what was `expected`.

    The message shows a text value only if `quote` is true.
    """
    is_small = isinstance(value, int) and abs(value) <= _LARGEST
    is_shown = value is None or is_small or isinstance(value, float | str if quote else float)
    given = f"{value!r:.40}" if is_shown else f"this {type(value).__name__}"
    return UsageError(f"`{argument}` must be {expected}, not {given}")


def text(argument: str, value: object) -> str:
    """Return `value` as text that UTF-8 can encode. A UUID or a text-valued enum is converted."""
    if type(value) is not str:
        value = value.value if isinstance(value, Enum) else value
        if not isinstance(value, str | UUID):
            raise wrong(argument, "text", value)
        value = "".join(str(value))  # msgspec can't encode a subclass of str
    try:
        value.encode()
    except UnicodeEncodeError:
        raise UsageError(f"`{argument}` has a lone surrogate, which UTF-8 can't encode") from None
    return value


def name(argument: str, value: object) -> str:
    """Check the name of a client, queue, exchange or consumer, or a routing key."""
    checked = text(argument, value)
    if len(checked) > _LONGEST_NAME:
        raise UsageError(f"`{argument}` has {len(checked)} characters, too many for a name")
    return checked


def names(argument: str, value: Any) -> list[str]:
    """Check one name or an iterable of names, and return them as a list."""
    if isinstance(value, str):
        return [name(argument, value)]
    if not isinstance(value, Iterable) or isinstance(value, bytes):
        raise wrong(argument, "a name or a list of names", value)
    return [name(argument, each) for each in value]


def count(argument: str, value: object, least: int = 0) -> int:
    """Return `value` as a whole number of at least `least`.

    A float such as ``1e6`` is accepted. A value above `_LARGEST`, including infinity, is reduced to
    `_LARGEST`.
    """
    if isinstance(value, float) and (value.is_integer() or value == math.inf):
        value = int(min(value, _LARGEST))
    if not isinstance(value, (int, SupportsIndex)) or int(value) < least:
        raise wrong(argument, f"a whole number of at least {least}", value)
    return min(int(value), _LARGEST)


def size(argument: str, value: object, least: int = 0) -> int:
    """Return `value` as a number of bytes. A fraction, as in ``0.1 * 2**20``, is rounded down."""
    if isinstance(value, float) and math.isfinite(value):
        value = math.floor(value)
    return count(argument, value, least)


def seconds(argument: str, value: object) -> float:
    """Return `value` as seconds. The range is not checked, because it differs between callers."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    try:
        if isinstance(value, (int, float, SupportsFloat)) and not math.isnan(value):
            return float(value)
    except OverflowError, ValueError, TypeError:
        pass
    raise wrong(argument, "a number of seconds or a timedelta", value, quote=True)


def optional_seconds(argument: str, value: object) -> float | None:
    """Return `value` as seconds, or None if it is None."""
    return None if value is None else seconds(argument, value)


def moment(argument: str, value: object) -> datetime:
    """Return `value`, which must be a `datetime` with a time zone."""
    if not isinstance(value, datetime):
        raise wrong(argument, "a datetime", value, quote=True)
    if value.utcoffset() is None:
        # Many database columns return UTC times without their zone, and Python would take those
        # for local times.
        raise UsageError(
            f"`{argument}` needs a time zone, and {value} has none: write "
            f"`{argument}.replace(tzinfo=UTC)` if it is in UTC, or `{argument}.astimezone()` if it "
            "is local time"
        )
    return value


def flag(argument: str, value: object) -> bool:
    """Return `value` as a bool. Text is refused, because ``"false"`` would count as true."""
    if not isinstance(value, int):
        raise wrong(argument, "True or False", value)
    return bool(value)


def path(argument: str, value: Any) -> Path:
    """Return `value` as the path of a file or a directory."""
    try:
        if b"\0" not in os.fsencode(checked := Path(value)):
            return checked
    except TypeError, ValueError:
        pass
    raise wrong(argument, "a path", value)


def callback(argument: str, value: object) -> None:
    """Check that `value` is callable or None."""
    if value is not None and not callable(value):
        raise wrong(argument, "a function", value)


def messages(argument: str, value: object, *, asynchronous: bool = False) -> None:
    """Check that `value` is an iterable of messages.

    Text, bytes and mappings are refused, because iterating over them yields characters, numbers or
    keys.
    """
    is_iterable = isinstance(value, Iterable) or hasattr(value, "__getitem__")
    if isinstance(value, str | bytes | bytearray | memoryview | Mapping):
        error = wrong(argument, "a list or an iterator of payloads", value)
        raise UsageError(f"{error}: put a single payload, as bytes or text, into a list")
    if not (is_iterable or (asynchronous and isinstance(value, AsyncIterable))):
        raise wrong(argument, "a list or an iterator of payloads", value)
