"""A launched command ends with the program that launched it, also on a system without prctl."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ciphermq.testing.processes import LAUNCH
from support.sql.postgres import required_binaries
from support.waiting import scaled, until

WITHOUT_PRCTL = "import ctypes; ctypes.CDLL = lambda _: object()\n"
PARENT = """\
import os, subprocess, sys
command = ["sh", "-c", "echo running; exec sleep 100"]
subprocess.run([sys.executable, "-c", sys.argv[1], str(os.getpid()), *command])
"""
PARENT_OF_POSTGRES = """\
import pathlib, sys
from ciphermq._common.system.posix import launcher
from ciphermq.testing import postgres
postgres.launcher = lambda *arguments: sys.argv[1] + launcher.launcher(*arguments)
with postgres.PostgresServer(pathlib.Path(sys.argv[2])) as server:
    print(server.data, flush=True)
    sys.stdin.read()
"""

pytestmark = [
    pytest.mark.parametrize("system", ["", WITHOUT_PRCTL], ids=["this system", "without prctl"]),
    pytest.mark.extended,
]


def test_the_command_ends_with_a_killed_parent(system: str) -> None:
    command = [sys.executable, "-c", PARENT, system + LAUNCH]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as parent:
        assert parent.stdout.readline() == b"running\n"
        parent.kill()
        parent.wait()
        # The pipe ends when the command, its last writer, has ended.
        assert parent.communicate(timeout=scaled(50)) == (b"", None)


@pytest.mark.long
def test_postgres_starts_and_ends_with_a_killed_parent(system: str) -> None:
    command = [sys.executable, "-c", PARENT_OF_POSTGRES, system, required_binaries()]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as parent:
        data = Path(parent.stdout.readline().strip())
        assert (data / "postmaster.pid").exists()
        parent.kill()
    until(lambda: not (data / "postmaster.pid").exists(), "the server has shut down")
    shutil.rmtree(data.parent)
