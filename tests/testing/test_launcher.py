"""A launched command ends with the program that launched it, also on a system without prctl."""

from __future__ import annotations

import subprocess
import sys

import pytest

from ciphermq.testing.processes import LAUNCH

WITHOUT_PRCTL = "import ctypes; ctypes.CDLL = lambda _: object()\n"
PARENT = """\
import os, subprocess, sys
command = ["sh", "-c", "echo running; exec sleep 100"]
subprocess.run([sys.executable, "-c", sys.argv[1], str(os.getpid()), *command])
"""


@pytest.mark.parametrize("system", ["", WITHOUT_PRCTL], ids=["this system", "without prctl"])
def test_the_command_ends_with_a_killed_parent(system: str) -> None:
    command = [sys.executable, "-c", PARENT, system + LAUNCH]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as parent:
        assert parent.stdout.readline() == b"running\n"
        parent.kill()
        parent.wait()
        # The pipe ends when the command, its last writer, has ended.
        assert parent.communicate(timeout=50) == (b"", None)
