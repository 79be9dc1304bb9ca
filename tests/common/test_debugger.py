"""Looking for a debugger's stops doesn't crash a process whose threads are busy."""

from __future__ import annotations

import subprocess
import sys

# Each finaliser lets the other threads run, and so return from the frames that are being read.
BUSY_PROGRAM = """
import bdb, gc, os, threading, time
from ciphermq._common import debugger

class Garbage:
    def __init__(self):
        self.cycle = self

    def __del__(self):
        time.sleep(0.0001)

def descend(depth):
    return descend(depth - 1) if depth else time.sleep(0.0001)

def work():
    while True:
        for depth in (600, 1):
            descend(depth)

def look():
    for _ in range(300):
        Garbage()
        assert not debugger._has_stopped_a_thread()
    finished.append(True)

finished = []
gc.freeze()
gc.set_threshold(50)
threading.Thread(target=work, daemon=True).start()
lookers = [threading.Thread(target=look) for _ in range(2)]
for each in lookers:
    each.start()
for each in lookers:
    each.join()
os._exit(0 if len(finished) == 2 and gc.isenabled() else 1)
"""


def test_reading_the_stacks_of_busy_threads_is_safe() -> None:
    ended = subprocess.run([sys.executable, "-c", BUSY_PROGRAM], timeout=120, check=False)
    assert ended.returncode == 0
