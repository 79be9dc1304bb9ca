"""`make test-released` excuses a test only for an internal name, or for a listed difference."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from last_release import REWRITTEN, with_todays_modules
from support import release_differences
from support.user.pages import DOCS

pytestmark = pytest.mark.extended

OUTCOMES = {
    "import ciphermq.client.gone": "SKIPPED",
    "from ciphermq._common.limits import GONE": "SKIPPED",
    "limits.GONE": "SKIPPED",
    "errors.UsageError()._gone": "SKIPPED",
    "monkeypatch.setattr(limits, 'GONE', 1)": "SKIPPED",
    "monkeypatch.setattr('ciphermq._common.limits.GONE', 1)": "SKIPPED",
    "Backoff.gone": "SKIPPED",
    "Backoff().gone": "SKIPPED",
    "monkeypatch.setattr(Backoff, 'gone', 1)": "SKIPPED",
    "from ciphermq import Gone": "FAILED",
    "from ciphermq.errors import Gone": "FAILED",
    "errors.UsageError().gone": "FAILED",
    "exec('None._gone', {'__name__': 'ciphermq.client'})": "FAILED",
    "import another_package": "FAILED",
    "assert False": "FAILED",
}
HEAD = """
import release_differences
from ciphermq import errors
from ciphermq._common import limits
from ciphermq.client.connection.backoff import Backoff
release_differences.INTENDED["a reason"] = ["test_listed*"]
def test_listed_and_differs(): assert False
def test_listed_but_passes(): pass
"""


def test_only_internal_names_and_listed_differences_are_excused(tmp_path: Path) -> None:
    shutil.copy(release_differences.__file__, tmp_path)
    (tmp_path / "docs").symlink_to(DOCS)
    tests = [f"def test_{at}(monkeypatch): {line}\n" for at, line in enumerate(OUTCOMES)]
    (tmp_path / "test_calls.py").write_text(HEAD + "".join(tests))
    (tmp_path / "test_import.py").write_text("import ciphermq._common.gone")
    output = subprocess.run(
        [sys.executable, "-m", "pytest", "-v", "-rs", "--tb=no", "-p", "release_differences"],
        cwd=tmp_path,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    ).stdout
    assert re.findall(r"::test_\w+ ([A-Z]+)", output) == ["XFAIL", "FAILED", *OUTCOMES.values()]
    assert "test_import.py:1: needs an internal name" in output


def test_imports_and_patches_follow_a_moved_module() -> None:
    code = "from ciphermq.a import b, c\nfrom ciphermq.a.b_c import d\npatch('ciphermq.a.b.E')"
    assert with_todays_modules(code, {"ciphermq.a.b": "ciphermq.a.b.new"}).splitlines() == [
        "import ciphermq.a.b.new as b; import ciphermq.a.c as c",
        "from ciphermq.a.b_c import d",
        "patch('ciphermq.a.b.new.E')",
    ]


def test_an_alias_and_an_import_in_brackets_follow_a_moved_module() -> None:
    code = "from ciphermq.a import b as x\nfrom ciphermq.a import (\n    b,\n    c,\n)"
    assert with_todays_modules(code, {"ciphermq.a.b": "ciphermq.a.new.b"}).splitlines() == [
        "import ciphermq.a.new.b as x",
        "import ciphermq.a.new.b as b; import ciphermq.a.c as c",
    ]


def test_each_rewritten_module_has_its_new_name() -> None:
    for old, new in REWRITTEN.items():
        assert find_spec(old) is None
        assert find_spec(new) is not None
