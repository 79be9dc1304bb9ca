"""Before uWSGI forks without hooks, a call waits for the process's other threads."""

import subprocess
import sys
from contextlib import suppress

import pytest

from ciphermq._common.process import uwsgi
from ciphermq.client.sync.loop import called, running_loop

# A process of its own has no threads of other tests. The busy thread hashes without the
# interpreter's lock, and its CPU time is hidden, as if an overloaded machine gave it no core.
PROGRAM = """
import hashlib, sys, threading, time
from ciphermq._common.process import uwsgi

uwsgi.will_fork_without_hooks = lambda: True
uwsgi._cpu_time_of_other_threads = lambda: 0.0
uwsgi._MOST_CHECKS = 3
sleeps, sleep = [], time.sleep
uwsgi.clock.source.sleep = lambda seconds: (sleeps.append(seconds), sleep(seconds))
if sys.argv[1] == "busy":
    work = ("sha256", b"", b"", 10**9)
    threading.Thread(target=hashlib.pbkdf2_hmac, args=work, daemon=True).start()
uwsgi.wait_for_idle_threads()
print(len(sleeps))
"""


def checks(other_thread: str) -> int:
    command = [sys.executable, "-c", PROGRAM, other_thread]
    return int(subprocess.run(command, check=True, capture_output=True, timeout=60).stdout)


def test_a_thread_that_waits_for_a_core_is_not_taken_for_idle():
    assert checks("busy") == 3
    assert checks("none") == 1


@pytest.mark.parametrize(
    "hand_over",
    [
        pytest.param(lambda loop: loop.run(called(int)), id="run"),
        pytest.param(lambda loop: loop.run(called(int, "no number")), id="failing run"),
        pytest.param(lambda loop: loop.start(called(int)), id="start"),
        pytest.param(lambda loop: loop.call(int), id="call"),
    ],
)
def test_every_call_of_a_long_import_waits(hand_over):
    loop, checks, has_waited = running_loop(), [], []
    with pytest.MonkeyPatch.context() as in_master:
        in_master.setattr(uwsgi, "will_fork_without_hooks", lambda: True)
        in_master.setattr(uwsgi, "_QUIET", 1e-6)
        in_master.setattr(uwsgi, "_ANSWER_WAIT", 0.0)
        in_master.setattr(uwsgi, "_cpu_time_of_other_threads", lambda: 0.0)
        in_master.setattr(uwsgi, "_is_another_thread_runnable", lambda: checks.append(None))
        for _ in range(300):
            checks.clear()
            with suppress(ValueError):
                hand_over(loop)
            has_waited.append(bool(checks))
    loop.stop()
    assert has_waited == [True] * 300
