"""Checks which values an error names, regardless of the sentence around them."""

from __future__ import annotations

import re


def assert_names(message: str, expected: str) -> None:
    """Assert that `message` contains the parts of `expected` in order. ``…`` separates them."""
    assert re.search(".*".join(map(re.escape, expected.split("…"))), message), (expected, message)
