"""A command for a secret that hangs doesn't outlive its process."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_command_ends_with_the_process_that_runs_it(tmp_path: Path, number: int) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    program = (
        "import sys; from ciphermq._common import key_service as module\n"
        "wait = module._outputs\n"
        "module._outputs = lambda *given: print(flush=True) or wait(*given)\n"
        "module.fetch_secret(sys.argv[1], 'x')"
    )
    words = [sys.executable, "-c", program, f"sleep 600 3>{pipe} | cat"]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as process, pipe.open("rb") as reader:
        assert process.stdout is not None
        assert process.stdout.readline()  # it waits for the command
        process.send_signal(number)
        assert select.select([reader], [], [], TIMEOUT)[0]
        assert reader.read() == b""  # no process has it open any more
