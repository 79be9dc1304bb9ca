"""The proxy without its C modules, as it is installed on a machine without a compiler."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

SESSIONS = Path(__file__).with_name("test_session_open.py")


def test_open_sessions_are_served_by_python_alone() -> None:
    """Rerun some tests in pure Python. Normally they use the C modules, if those are compiled."""
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-n", "0", "-k", "slow or lost", SESSIONS],
        cwd=SESSIONS.parents[2],
        env=os.environ | {"CIPHERMQ_PURE_PYTHON": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
