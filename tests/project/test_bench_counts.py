"""The benchmark's counter of bytecodes and hand-offs, on a process whose work is known."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from bench.helpers import everyday_counts

pytestmark = pytest.mark.long

PROGRAM = """
import sys, threading, uvloop
from bench.helpers.everyday_counts import counted

loop = uvloop.new_event_loop()

def step():
    loop.call_soon_threadsafe(int)

def obey():
    for line in sys.stdin:
        for _ in range(int(line)):
            step()
        print("done", flush=True)

def work():
    thread = threading.Thread(target=obey)
    thread.start()
    thread.join()

counted(work)
"""


def test_counts_grow_with_the_work_of_another_thread() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM],
        cwd=Path(__file__).resolve().parents[2],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:

        def after(steps: int) -> tuple[int, int]:
            print(steps, file=process.stdin, flush=True)
            assert process.stdout is not None
            assert process.stdout.readline() == "done\n"
            counts = everyday_counts.read(process.pid)
            return counts.bytecodes["<string>:step"], counts.hand_offs

        assert after(3) == (0, 0)
        for_one, _ = after(1)
        assert for_one > 0
        assert after(9) == (10 * for_one, 10)
