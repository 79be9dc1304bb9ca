"""An application's module, run by a real command in a process of its own."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from ciphermq._common import system
from ciphermq.testing import TemporaryBroker
from ciphermq.testing.services import wait_while
from support.waiting import TIMEOUT


@dataclass
class Program:
    process: subprocess.Popen[bytes]
    output: Path

    @property
    def log(self) -> str:
        return self.output.read_text()

    def wait_for(self, text: str, times: int = 1) -> str:
        """Return the output once it has `text`."""

        def missing() -> str | None:
            ended, log = self.process.poll() is not None, self.log
            assert log.count(text) >= times or not ended, log
            return None if log.count(text) >= times else f"{text!r} is not in:\n{log}"

        wait_while(missing, TIMEOUT)
        return self.log


@contextmanager
def started(
    broker: TemporaryBroker, directory: Path, module: str, command: str = "ciphermq run app"
) -> Iterator[Program]:
    """Save `module` as app.py, and run `python -m COMMAND` with the identities of `broker`."""
    (directory / "app.py").write_text(module)
    environment = os.environ | broker.environment("billing")
    with (directory / "output").open("w") as output:
        process = subprocess.Popen(
            [sys.executable, "-m", *command.split()],
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            **system.own_group(),
        )
    group = system.ProcessGroup(process.pid)
    try:
        yield Program(process, directory / "output")
    finally:
        group.kill()
        process.wait()
