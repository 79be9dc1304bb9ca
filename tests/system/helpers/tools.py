"""Vault, Helm and Docker Compose, which `tests/services` gets from conda-forge if it can."""

from __future__ import annotations

import os
import shutil

import pytest

from support.suite.tiers import require_extended_run
from support.user.pages import ROOT

TOOLS = ROOT / ".venv" / "tools" / "bin"
"""Where `tests/services` installs the programs, for the environments of other Pythons too."""


def tool(name: str) -> str:
    """Return the program's path. If it is missing, skip the test, except in `make test-deploy`."""
    require_extended_run(name)
    if found := shutil.which(name, path=os.pathsep.join([str(TOOLS), os.environ["PATH"]])):
        return found
    if os.environ.get("TOOLS_REQUIRED"):
        pytest.fail(f"{name} is missing: tests/services installs it")
    pytest.skip(f"needs {name}: with micromamba, `make test-all` installs it")
