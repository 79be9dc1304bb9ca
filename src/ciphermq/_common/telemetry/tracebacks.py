"""Formats an application's error, even one that the standard library fails to format."""

from __future__ import annotations

import traceback
from types import TracebackType


def format_error(error: BaseException, frames: TracebackType | None, *, chain: bool = True) -> str:
    """Return `frames` and `error` as Python prints them, without the last line feed.

    With `chain`, the errors that caused `error` come first.
    """
    try:
        lines = traceback.format_exception(type(error), error, frames, chain=chain)
    except Exception:  # noqa: BLE001 - an import can raise anything
        # To find a hint for a `ModuleNotFoundError`, Python 3.15.1 imports the missing module's
        # package. If that package's own import was what failed, it fails again here.
        lines = [f"{type(error).__name__}: {error}"]
        if frames is not None:
            lines[:0] = ["Traceback (most recent call last):\n", *traceback.format_tb(frames)]
    return "".join(lines).removesuffix("\n")
