"""The guide on testing, run as an application's own test suite."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.user.pages import programs

pytestmark = pytest.mark.extended

# tests/django runs the examples for Django, and tests/manual the one for a reminder.
CONFTEST, *EXAMPLES = (
    each for each in programs("services/testing") if "django" not in each and "reminder" not in each
)


def python(*arguments: str, **options: object) -> str:
    done = subprocess.run(
        [sys.executable, *arguments], capture_output=True, text=True, check=False, **options
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.long
def test_the_examples_pass_in_an_applications_own_pytest_run(tmp_path: Path) -> None:
    application, temporary = tmp_path / "application", tmp_path / "temporary"
    application.mkdir()
    temporary.mkdir()
    (application / "conftest.py").write_text(CONFTEST)
    for name, program in zip(("billing", "shop"), programs("start/tutorial"), strict=True):
        (application / f"{name}.py").write_text(program)
    for number, example in enumerate(EXAMPLES):
        (application / f"test_{number}.py").write_text(example)
    environment = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    environment |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "TMPDIR": str(temporary)}
    options = ["-q", "-W", "error", "-p", "pytest_asyncio.plugin", "--basetemp", "databases"]
    options += ["-o", "asyncio_default_fixture_loop_scope=function"]
    output = python("-m", "pytest", *options, cwd=application, env=environment)
    assert f"{len(EXAMPLES)} passed" in output
    assert list(temporary.iterdir()) == []


def test_importing_ciphermq_testing_loads_neither_pytest_nor_the_server() -> None:
    loaded = python("-c", "import sys, ciphermq.testing; print(*sys.modules)").split()
    assert "ciphermq.testing.broker" in loaded
    assert {"pytest", "cryptography", "ciphermq.server", "ciphermq.client"}.isdisjoint(loaded)
