"""Switches between the proxy's C modules and their Python equivalents, which tests compare."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from ciphermq.proxy import compiled

FUNCTIONS = ("answers", "next_frame", "next_method", "read_start_ok", "relay", "step_over")
_IN_C = {function: getattr(compiled, function) for function in FUNCTIONS}
LANGUAGES = ("Python", "C") if compiled.step_over else ("Python",)
"""The languages that this installation can run."""


@contextmanager
def language(name: str) -> Iterator[None]:
    """Within this context, the proxy's code in this process runs in C where it can, or only in
    Python."""
    with pytest.MonkeyPatch.context() as patch:
        for function in FUNCTIONS:
            patch.setattr(compiled, function, _IN_C[function] if name == "C" else None)
        in_c = [function for function in FUNCTIONS if getattr(compiled, function) is not None]
        assert in_c == {"Python": [], "C": list(FUNCTIONS)}[name]
        yield
