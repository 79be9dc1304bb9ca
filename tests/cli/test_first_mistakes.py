"""A beginner's first commands fail with a message that names the command that works."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.errors import IdentityNotFound
from ciphermq.identity.lookup import find


@pytest.mark.parametrize("line", ["from first_blog import db", "from . import db"])
def test_a_path_into_a_package_gets_the_name_of_the_module(
    tmp_path: Path, monkeypatch, capsys, line: str
) -> None:
    (package := tmp_path / "first_blog").mkdir()
    (package / "first_jobs.py").write_text(line)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [each for each in sys.path if each])
    assert run(["run", "first_blog/first_jobs.py"]) == 1
    assert "write first_blog.first_jobs:service" in capsys.readouterr().err


def test_a_program_that_runs_before_any_deployment_names_dev(tmp_path: Path) -> None:
    with pytest.raises(IdentityNotFound, match="ciphermq dev"):
        find("first-shop", tmp_path / "ciphermq")


def test_a_package_that_imports_a_missing_module_gets_its_traceback(
    tmp_path: Path, monkeypatch, capsys
) -> None:
    (package := tmp_path / "first_store").mkdir()
    (package / "__init__.py").write_text("import first_store.missing")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [each for each in sys.path if each])
    assert run(["run", "first_store:service"]) == 1
    said = capsys.readouterr().err
    assert "    import first_store.missing\n" in said
    assert said.endswith("ModuleNotFoundError: No module named 'first_store.missing'\n")
