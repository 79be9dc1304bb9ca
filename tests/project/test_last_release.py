"""`make test-released` runs the users' tests alone, and excuses only a listed difference."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support import release_differences

pytestmark = pytest.mark.extended

GUIDE = """
import release_differences
release_differences.INTENDED["a reason"] = ["test_listed*"]
def test_listed_and_differs(): assert False
def test_listed_but_passes(): pass
def test_differs(): import ciphermq.gone
def test_passes(): pass
"""


def test_only_listed_differences_are_excused(tmp_path: Path) -> None:
    shutil.copy(release_differences.__file__, tmp_path)
    (tmp_path / "test_service_guide.py").write_text(GUIDE)
    for left_out in ("test_internals.py", "test_review_page.py"):
        (tmp_path / left_out).write_text("def test_left_out(): pass")
    output = subprocess.run(
        [sys.executable, "-m", "pytest", "-v", "--tb=no", "-rN", "-p", "release_differences"],
        cwd=tmp_path,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    ).stdout
    assert re.findall(r"::test_\w+ ([A-Z]+)", output) == ["XFAIL", "FAILED", "FAILED", "PASSED"]
