"""The lowest versions are tested as pyproject.toml allows them, and other Pythons are found."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import versions


def test_the_lowest_versions_are_locked() -> None:
    """After a change of a bound: `make lock`, or the line in requirements/lowest.txt."""
    text = (versions.LOCKS / "lowest.txt").read_text()
    locked = dict(re.findall(r"^([\w-]+)==([\d.]+?)(?:\.0)* \\$", text, re.MULTILINE))
    exact = [each.split("==") for each in versions.lowest() if "==" in each]
    assert exact
    assert {name: locked.get(name) for name, _ in exact} == dict(exact)


def test_another_python_is_found_on_the_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(versions.sys, "version_info", type("Version", (), {"minor": 99}))
    assert versions.interpreters() == {}
    program = tmp_path / "python3.12"
    program.write_text("#!/bin/sh\necho /here/python3.12\n")
    program.chmod(0o755)
    assert versions.interpreters() == {"3.12": "/here/python3.12"}
