"""A type checker finds a misspelt name in each package that imports its names on first use."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib import import_module

import pytest

pytestmark = [pytest.mark.extended, pytest.mark.needs("amqp")]

PACKAGES = ("ciphermq", "ciphermq.amqp")


def test_mypy_knows_each_public_name_and_no_other(tmp_path):
    pytest.importorskip("mypy")
    modules = [import_module(each) for each in PACKAGES]
    lines = [f"import {each}" for each in PACKAGES]
    lines += [f"{it.__name__}.{name}" for it in modules for name in (*it.__all__, "Servcie")]
    (tmp_path / "app.py").write_text("\n".join(lines))
    # Following the packages' own imports would take most of a minute.
    command = [sys.executable, "-m", "mypy", "--follow-imports=skip", "app.py"]
    command += [each.__file__ for each in modules]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    refused = [lines[int(each) - 1] for each in re.findall(r"app.py:(\d+): error", ended.stdout)]
    assert refused == [f"{each}.Servcie" for each in PACKAGES], ended.stdout
