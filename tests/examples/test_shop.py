"""The example shop runs with its one command."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from support.sql.postgres import required_binaries
from support.user.pages import ROOT

pytestmark = pytest.mark.extended


@pytest.mark.slow
def test_the_shop_prints_what_its_readme_shows() -> None:
    required_binaries()
    readme = (ROOT / "examples/shop/README.md").read_text()
    ((program, expected),) = re.findall(r"(?s)\$ python (\S+)\n(.*?)```", readme)
    done = subprocess.run(
        [sys.executable, program], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (0, expected), done.stderr
