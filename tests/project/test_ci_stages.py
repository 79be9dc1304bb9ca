"""CI runs the tiers of the suite, and neither a failure nor a shallow clone passes."""

from __future__ import annotations

import json
import os
import re
import subprocess

import pytest

from support import released
from support.user.pages import DOCS, ROOT, section

pytestmark = pytest.mark.extended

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


def test_a_whole_run_has_the_linters_the_everyday_tests_the_gate_and_other_versions(ci):
    done = ci()
    assert (done.returncode, targets(done.stdout)) == (0, ["check", "test-gate", "test-versions"])
    assert re.search(r"^check: lint test #", (ROOT / "Makefile").read_text(), re.MULTILINE)


def test_the_stages_run_as_ci_even_if_the_forge_does_not_say_so(ci, monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    assert "CI=true\n" in ci("test").stdout


def test_a_failed_stage_fails_the_run_after_the_other_named_stages(ci):
    done = ci("lint", "test", failing="lint")
    assert (done.returncode, targets(done.stdout)) == (1, ["lint", "test"])
    assert re.search(r"lint: FAILED in \d+ s\ntest: passed in \d+ s\n$", done.stdout)


@pytest.mark.parametrize("name", ["gaet", "", "lint test", "--help"])
def test_an_unknown_stage_is_refused_before_any_stage_runs(ci, name):
    done = ci("lint", name)
    assert (done.returncode, done.stdout) == (2, "")
    assert "gate" in done.stderr


def test_the_manual_names_each_stage():
    text = section(DOCS / "internals/develop.md", "CI's stages")
    assert set(STAGES) <= set(re.findall(r"`(\w+)`", text))


def test_the_github_workflow_runs_the_gate_for_each_change_and_everything_each_night(ci):
    workflow = (ROOT / ".github/workflows/ci.yml").read_text()
    assert re.search(r'schedule:\s+- cron: "\d+ \d+ \* \* \*"', workflow)
    stages = re.search(r"== 'schedule'\s+&& '(.*)'\s+\|\| '(.*)'", workflow)
    nightly, for_a_change = (targets(ci(*json.loads(each)).stdout) for each in stages.groups())
    assert for_a_change == ["lint", "test", "test-gate", "test-versions"]
    assert nightly == ["lint", "test-all", "test-versions"]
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
