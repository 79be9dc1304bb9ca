"""What `make soak` adds to the suite: full sizes, repetitions, and tests with the mark `soak`."""

from __future__ import annotations

import os
from typing import Final

import pytest

SOAK: Final = os.environ.get("LONG_TESTS") == "1"


def sized[T](small: T, *, soak: T) -> T:
    """Choose a test's size. `small` must still show the fault that the test guards against."""
    return soak if SOAK else small


def soak_only(*values: object) -> object:
    """A case of a parametrised test that only varies another case."""
    return pytest.param(*values, marks=pytest.mark.soak)
