"""The faults of the past can still be put back. `make simulate-history` searches for them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from simulation.history.edits import PastFault, StaleEdit, past_faults


@pytest.mark.parametrize("name", past_faults())
def test_the_edits_still_apply(name: str) -> None:
    sources = past_faults()[name].sources()
    assert sources
    for module, source in sources.items():
        compile(source, module, "exec")


@pytest.mark.parametrize(
    ("file", "old"), [("errors.py", "no such text"), ("errors.py", "class "), ("gone.py", "class ")]
)
def test_an_edit_must_apply_at_one_place(file: str, old: str) -> None:
    with pytest.raises(StaleEdit, match=r"faults\.toml"):
        PastFault("stale", "", "", [[file, old, ""]]).sources()


@pytest.mark.extended
def test_only_the_process_that_puts_a_fault_back_has_it() -> None:
    edit = ["errors.py", "class UsageError(", "EDITED = True\nclass UsageError("]
    put_back = f"edits.PastFault('', '', '', [{edit!r}]).put_back()"

    def is_edited(first: str) -> str:
        program = (
            f"from simulation.history import edits; {first}; "
            "from ciphermq import errors; print(hasattr(errors, 'EDITED'))"
        )
        path = os.pathsep.join([str(Path(__file__).parents[2]), *sys.path])
        return subprocess.check_output(
            [sys.executable, "-c", program], env={**os.environ, "PYTHONPATH": path}, text=True
        )

    assert [is_edited(put_back), is_edited("pass")] == ["True\n", "False\n"]
