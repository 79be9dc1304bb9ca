"""The locks fit pyproject.toml and every supported Python, and other Pythons are found."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import Version

import versions

SETTINGS = versions.PROJECT.read_text()
PROJECT = tomllib.loads(SETTINGS)["project"]
LOWEST_PYTHON = PROJECT["requires-python"].removeprefix(">=") + ".0"


def locked(lock: str) -> dict[str, Version]:
    text = (versions.LOCKS / f"{lock}.txt").read_text()
    pins = re.findall(r"^([\w-]+)==(\S+)", text, re.MULTILINE)
    return {name: Version(version) for name, version in pins}


@pytest.mark.parametrize("lock", ["build", "run", "dev", "site", "windows"])
def test_a_lock_has_what_pyproject_asks_for(lock: str) -> None:
    """After a change of a dependency: `make lock`."""
    run = PROJECT["dependencies"]
    direct = {"run": run, "dev": run + PROJECT["optional-dependencies"]["dev"]}
    pins = locked(lock)
    platform = {"sys_platform": "win32" if lock == "windows" else "linux"}
    for wanted in map(Requirement, direct.get(lock) or versions.requirements(lock)):
        if not wanted.marker or wanted.marker.evaluate(platform):
            assert pins[wanted.name] in wanted.specifier, wanted


@pytest.mark.extended
# pip checks the lock `windows` when `make test-windows` installs it.
@pytest.mark.parametrize(
    "lock", sorted({path.stem for path in versions.LOCKS.glob("*.txt")} - {"windows"})
)
def test_a_lock_is_complete_and_accepted_on_every_python(lock: str) -> None:
    """A lock is checked where it is installed: by `make test-all`, `test-versions` or `fuzz`."""
    pins = locked(lock)
    installed = {canonicalize_name(each.name): each for each in metadata.distributions()}
    if any(
        name not in installed or Version(installed[name].version) != pins[name] for name in pins
    ):
        if os.environ.get("CI") == "true" and Path(sys.prefix) == versions.ROOT / ".venv":
            assert lock == "fuzz", "`make test-all` has not installed this lock's versions"
        pytest.skip(f"requirements/{lock}.txt is not installed here")
    for name in pins:
        accepted = SpecifierSet(installed[name].metadata.get("Requires-Python", ""))
        needed = [Requirement(each) for each in installed[name].requires or []]
        for version in versions.PYTHONS:
            assert f"{version}.0" in accepted, name
            python = {"python_version": version, "python_full_version": f"{version}.0"}
            for each in needed:
                if not each.marker or each.marker.evaluate(python):
                    assert canonicalize_name(each.name) in pins, (name, python)


def test_versions_are_chosen_for_the_lowest_python() -> None:
    assert f"--python-version {LOWEST_PYTHON} " in (versions.ROOT / "Makefile").read_text()


def test_each_upper_bound_has_a_reason() -> None:
    bounded = [each for each in versions.users_requirements() if re.search("<|~=", each)]
    assert re.findall(r'# Upper bound: .+\n +"(.+?)"', SETTINGS) == bounded


@pytest.mark.parametrize("package", ["cryptography", "typer"])
def test_an_application_may_upgrade_a_common_package_without_limit(package: str) -> None:
    (wanted,) = (each for each in map(Requirement, PROJECT["dependencies"]) if each.name == package)
    assert "9999" in wanted.specifier


def test_only_windows_gets_a_package_with_the_time_zones() -> None:
    """The test bed can't show a lack of this package, because Django installs it too."""
    (wanted,) = (
        each for each in map(Requirement, PROJECT["dependencies"]) if each.name == "tzdata"
    )
    assert str(wanted.marker) == 'sys_platform == "win32"'


def test_the_manual_names_the_tested_versions_of_postgresql() -> None:
    oldest, newest = versions.POSTGRES
    page = versions.ROOT / "docs/services/postgresql.md"
    assert f"PostgreSQL {oldest} to {newest}" in page.read_text()


def test_a_release_tests_every_python_and_both_ends_of_postgresql() -> None:
    supported = re.findall(r"Python :: (3\.\d+)", SETTINGS)
    pythons, postgres, soaks = zip(*versions.RELEASE_RUNS.values(), strict=True)
    assert list(pythons) == list(versions.PYTHONS) == supported
    assert postgres == versions.POSTGRES
    assert soaks == (False, True)


def test_the_short_selection_names_existing_tests() -> None:
    for each in versions.SHORT + versions.DATABASE_TESTS:
        path, _, name = each.partition("::")
        assert (versions.ROOT / path).exists(), each
        assert not name or f" {name.partition('[')[0]}" in (versions.ROOT / path).read_text(), each


@pytest.mark.parametrize("user", [0, 1000])
def test_a_release_has_every_run_and_says_if_it_skips_windows(user: int, tmp_path: Path) -> None:
    write_script(tmp_path / "id", f"echo {user}")
    output = subprocess.check_output(
        ["make", "check-release", "MAKE=echo"],
        cwd=versions.ROOT,
        env={"PATH": f"{tmp_path}:{os.environ['PATH']}"},
        text=True,
    )
    *remarks, targets = output.splitlines()
    assert {f"test-{name}" for name in versions.RELEASE_RUNS} <= set(targets.split())
    assert ("test-windows" in targets.split()) == (user == 0)
    assert any("test-windows" in remark for remark in remarks) == (user != 0)


def write_script(path: Path, text: str) -> None:
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def test_another_python_is_found_on_the_path_and_in_pyenv(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(versions, "ENVIRONMENTS", tmp_path)
    with pytest.raises(SystemExit, match="install micromamba"):
        versions.interpreter("3.15")
    write_script(tmp_path / "python3.15", 'test "$PYENV_VERSION" = 3.15 && echo /here/python3.15')
    assert versions.interpreter("3.15") == "/here/python3.15"


@pytest.mark.parametrize(
    ("name", "script"),
    [
        ("python3", "exec {python} {words}"),
        ("python3.15", "exec {python} {words}"),
        # pyenv fails in a directory whose .python-version names a missing Python.
        ("python3", "test ! -e .python-version && exec {python} {words}"),
    ],
)
def test_make_finds_a_supported_python(name: str, script: str, tmp_path: Path) -> None:
    for each in ("python3", *(f"python{version}" for version in versions.PYTHONS)):
        write_script(tmp_path / each, "exit 1")
    write_script(tmp_path / name, script.format(python=sys.executable, words='"$@"'))
    output = subprocess.check_output(
        ["make", "--eval", "show: ; @echo $(PYTHON)", "show"],
        cwd=versions.ROOT,
        env={"PATH": f"{tmp_path}:{os.environ['PATH']}"},
        text=True,
    )
    assert output.strip() == sys.executable
