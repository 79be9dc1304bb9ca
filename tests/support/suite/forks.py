"""Runs each test with the mark `forks` in a new interpreter, and fails any other test that forks.

pytest's worker has threads of its own, and the pools of all earlier tests. A child of that process
inherits the locks that those threads held, and so can hang or crash for a reason outside its test.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from typing import NoReturn

import pytest


class InNewInterpreter(pytest.Item):
    """Stands for the selected cases of a test function, and runs them in another pytest."""

    cases: list[str]

    def runtest(self) -> None:
        command = [sys.executable, "-m", "pytest", "--alone", "--quiet", "-p", "no:cacheprovider"]
        if self.config.option.timeout is not None:
            command.append(f"--timeout={self.config.option.timeout}")
        variables = {name: value for name, value in os.environ.items() if "XDIST" not in name}
        done = subprocess.run(
            [*command, *self.cases],
            cwd=self.config.rootpath,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,  # which has the stacks after a crash
            text=True,
            check=False,
        )
        if done.returncode:
            pytest.fail(f"ended with status {done.returncode}\n{done.stdout}", pytrace=False)
        if skipped := re.search(r"^SKIPPED \[\d+\] (.*)", done.stdout, re.MULTILINE):
            pytest.skip(skipped[1])

    def reportinfo(self) -> tuple[os.PathLike[str], int, str]:
        return self.path, 0, self.name


def isolated(items: Iterable[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield the tests, but only one stand-in for all cases of a function that forks."""
    stand_ins: dict[str, InNewInterpreter] = {}
    for item in items:
        if item.config.option.alone or not item.get_closest_marker("forks"):
            yield item
            continue
        function = item.nodeid.partition("[")[0]
        if function not in stand_ins:
            stand_ins[function] = InNewInterpreter.from_parent(item.parent, name=item.originalname)
            stand_ins[function].cases = []
            # The other pytest limits each case, and reports where a case has hung.
            stand_ins[function].add_marker(pytest.mark.timeout(0))
            yield stand_ins[function]
        stand_ins[function].cases.append(item.nodeid)


@pytest.fixture(scope="session", autouse=True)
def no_forks(request: pytest.FixtureRequest) -> Iterator[None]:
    def refuse() -> NoReturn:
        pytest.fail("this test forks pytest's process, so give it the marks `forks` and `extended`")

    with pytest.MonkeyPatch.context() as patch:
        if hasattr(os, "fork") and not request.config.option.alone:
            patch.setattr(os, "fork", refuse)
        yield
