"""Runs `celery beat` and a worker on a temporary broker, until a scheduled task has run twice."""

import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from ciphermq.testing import TemporaryBroker

with ExitStack() as stack:
    os.environ.update(stack.enter_context(TemporaryBroker()).environment("shop"))
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    printed = folder / "printed"
    output = stack.enter_context(printed.open("w"))

    def start(*words: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "celery", "--quiet", "-A", "tasks", *words]
        process = subprocess.Popen(command, cwd=Path(__file__).parent, stdout=output)
        stack.callback(process.wait)
        stack.callback(process.terminate)
        return process

    processes = [
        start("worker", "--concurrency", "1"),
        start("beat", "--schedule", str(folder / "schedule")),
    ]
    while len(checks := re.findall("checked .*\n", printed.read_text())) < 2:
        if any(each.poll() is not None for each in processes):
            sys.exit("The worker or beat has ended: see its log above")
        time.sleep(0.1)
    print(*checks[:2], sep="", end="")
