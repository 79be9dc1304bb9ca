"""The stages of `.ci/run` run each test once, and neither a failure nor a shallow clone passes."""

from __future__ import annotations

import os
import re
import subprocess

import pytest

from support import released
from support.user.pages import DOCS, ROOT, section

STAGES = re.findall(r"^STAGES=\((.*)\)", (ROOT / ".ci/run").read_text(), re.MULTILINE)[0].split()


@pytest.fixture
def ci(tmp_path):
    """Run `.ci/run` with a `make` that prints its arguments, and fails for the target `failing`."""
    make = tmp_path / "make"
    make.write_text('#!/bin/sh\necho "make $*"\necho "CI=$CI"\ntest "$1" != "$FAILING"\n')
    make.chmod(0o755)

    def run(*stages, failing=""):
        path = f"{tmp_path}:{os.environ['PATH']}"
        variables = os.environ | {"PATH": path, "FAILING": failing}
        command = [ROOT / ".ci/run", *stages]
        return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)

    return run


def targets(output):
    return re.findall(r"^make (\S+)", output, re.MULTILINE)


def is_selected(file, arguments):
    named = re.findall(r" (tests/\S+)", arguments) or ["tests"]
    ignored = re.findall(r"--ignore=(\S+)", arguments)
    return any(map(file.is_relative_to, named)) and not any(map(file.is_relative_to, ignored))


@pytest.mark.parametrize("names", [[], STAGES], ids=["whole run", "separate stages"])
def test_each_test_file_is_in_one_extended_stage_even_in_a_new_folder(ci, names):
    stages = re.findall(r"^make test-all ARGS=-m extended(.*)", ci(*names).stdout, re.MULTILINE)
    for file in [*ROOT.glob("tests/**/test_*.py"), ROOT / "tests/new_folder/test_new.py"]:
        assert sum(is_selected(file.relative_to(ROOT), stage) for stage in stages) == 1, file


def test_a_whole_run_has_the_linters_the_everyday_tests_and_other_versions(ci):
    done = ci()
    assert (done.returncode, targets(done.stdout)) == (0, ["check", "test-all", "test-versions"])
    assert re.search(r"^check: lint test #", (ROOT / "Makefile").read_text(), re.MULTILINE)


def test_the_separate_stages_have_the_linters_the_everyday_tests_and_other_versions(ci):
    done = ci(*STAGES)
    assert done.returncode == 0
    others = [target for target in targets(done.stdout) if target != "test-all"]
    assert others == ["lint", "test", "test-versions"]


def test_the_stages_run_as_ci_even_if_the_forge_does_not_say_so(ci, monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    assert "CI=true\n" in ci("test").stdout


def test_a_failed_stage_fails_the_run_after_the_other_named_stages(ci):
    done = ci("lint", "test", failing="lint")
    assert (done.returncode, targets(done.stdout)) == (1, ["lint", "test"])
    assert re.search(r"lint: FAILED in \d+ s\ntest: passed in \d+ s\n$", done.stdout)


@pytest.mark.parametrize("name", ["clutser", "", "lint test", "--help"])
def test_an_unknown_stage_is_refused_before_any_stage_runs(ci, name):
    done = ci("lint", name)
    assert (done.returncode, done.stdout) == (2, "")
    assert "cluster" in done.stderr


def test_the_manual_names_each_stage(ci):
    text = section(DOCS / "internals/develop.md", "CI's stages")
    stages = set(re.findall(r"^(\w+): passed", ci().stdout + ci(*STAGES).stdout, re.MULTILINE))
    assert stages
    assert stages <= set(re.findall(r"`(\w+)`", text))


def test_the_github_workflow_has_a_job_for_each_stage_and_a_full_clone():
    workflow = (ROOT / ".github/workflows/ci.yml").read_text()
    assert re.search(r"stage: \[(.*)\]", workflow)[1].split(", ") == STAGES
    assert "run: .ci/run ${{ matrix.stage }}\n" in workflow
    assert "fetch-depth: 0" in workflow


@pytest.mark.parametrize(
    ("in_ci", "outcome"), [("true", pytest.fail.Exception), ("", pytest.skip.Exception)]
)
def test_a_shallow_clone_fails_the_compatibility_tests_only_in_ci(
    in_ci, outcome, tmp_path, monkeypatch
):
    def git(*words):
        author = ("-c", "user.name=test", "-c", "user.email=test@example.com")
        variables = {"PATH": os.environ["PATH"]}  # without the developer's hooks and settings
        command = ["git", *author, *words]
        return subprocess.check_output(command, cwd=tmp_path, env=variables, text=True).strip()

    (tmp_path / "src").mkdir()
    (tmp_path / "src" / "module.py").touch()
    git("init", "--quiet")
    git("add", "src")
    git("commit", "--quiet", "--message", "The release")
    release = git("rev-parse", "HEAD")
    git("commit", "--quiet", "--allow-empty", "--message", "A later change")
    git("clone", "--quiet", "--depth", "1", tmp_path.as_uri(), "shallow")
    monkeypatch.setattr(released, "TODAY", tmp_path / "shallow" / "src")
    monkeypatch.setenv("CI", in_ci)
    # Both outcomes are caught, because an uncaught skip would not fail this test.
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception), match=release) as raised:
        released._unpack(release, tmp_path)
    assert raised.type is outcome
