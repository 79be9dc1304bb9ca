"""A debugger's stops are noticed, and looking for them doesn't crash a busy process."""

from __future__ import annotations

import bdb
import gc
import subprocess
import sys
import threading
import weakref

import pytest

from ciphermq._common.process import debugger
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

# Each finaliser lets the other threads run, and so return from the frames that are being read.
BUSY_PROGRAM = """
import bdb, gc, os, threading, time
from ciphermq._common.process import debugger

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

tracer = bdb.Bdb().trace_dispatch  # without a debugger, no stack is inspected
finished = []
gc.freeze()
gc.set_threshold(50)
threading.Thread(target=work, daemon=True).start()
lookers = [threading.Thread(target=look) for _ in range(2)]
for each in lookers:
    each.start()
for each in lookers:
    each.join()
os._exit(0 if len(finished) == 2 else 1)
"""


def test_reading_the_stacks_of_busy_threads_is_safe() -> None:
    ended = subprocess.run([sys.executable, "-c", BUSY_PROGRAM], timeout=TIMEOUT, check=False)
    assert ended.returncode == 0


STEPPED_PROGRAM = """
import asyncio, pdb, sys
from concurrent.futures import ThreadPoolExecutor
from ciphermq._common.process import debugger

def report():
    print(debugger._has_stopped_a_thread(), file=sys.stderr)

other_thread = ThreadPoolExecutor()

async def handler():
    pdb.Pdb(readrc=False).set_trace()
    pass
    other_thread.submit(report).result()  # line 14
    await asyncio.to_thread(report)  # line 15
    return  # line 16

asyncio.run(handler())
"""


@pytest.mark.parametrize(
    ("commands", "stopped"),
    [
        ("until 15; continue", ["True", "False"]),
        ("until 14; next; next; continue", ["True", "True"]),
        ("continue", ["False", "False"]),
        ("break 16; continue; continue", ["False", "False"]),
    ],
)
def test_a_stop_lasts_while_the_developer_steps(tmp_path, commands: str, stopped: list[str]):
    (program := tmp_path / "program.py").write_text(STEPPED_PROGRAM)
    ended = subprocess.run(
        [sys.executable, program],
        input=commands.replace("; ", "\n") + "\n",
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=True,
    )
    assert ended.stderr.split() == stopped


def test_a_look_at_the_stacks_keeps_no_local_variable_alive():
    """A cursor that stays alive would keep its locks, even after its connection is closed."""
    _tracer = bdb.Bdb().trace_dispatch  # without a debugger, no stack is inspected

    def work():
        cursor = threading.Event()
        looking = threading.Thread(target=debugger._has_stopped_a_thread)
        looking.start()
        looking.join()
        return weakref.ref(cursor)

    gc.disable()
    try:
        assert work()() is None
    finally:
        gc.enable()


IMPORTING_PROGRAM = """
import doctest, pdb, sys
from ciphermq._common.process import debugger

sys.addaudithook(lambda event, _: event == "sys._current_frames" and print("inspected"))
unused = pdb.Pdb(readrc=False)
print(debugger._has_stopped_a_thread())
"""


def test_no_stack_is_inspected_for_a_debugger_that_is_only_imported():
    output = subprocess.check_output([sys.executable, "-c", IMPORTING_PROGRAM], text=True)
    assert output.split() == ["False"]
