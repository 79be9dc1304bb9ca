"""A Celery application in a folder, and the processes that run it: workers and web servers."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from kombu_connections import wait_until

from support.waiting import TIMEOUT

TASKS = """
import os, time
from celery import Celery

app = Celery("shop", broker=os.environ["BROKER"], backend="rpc://")
app.conf.update(task_acks_late=True, worker_prefetch_multiplier=1)


@app.task
def add(a, b):
    return a + b


@app.task
def note(name):
    open(name, "w").close()


@app.task
def hold(name):
    note.delay(f"{name}-follows")
    note(f"{name}-begun")
    while not os.path.exists(f"{name}-may-end"):
        time.sleep(0.01)
    return name
"""

JOBS = """
import os, sys, time
from celery import Celery

WORKER = sys.argv[sys.argv.index("-n") + 1]
app = Celery("shop", broker=os.environ["BROKER"], backend="rpc://")
open("runs", "a").close()


def note(what, name):
    with open("runs", "a") as runs:
        runs.write(f"{what} {name} {WORKER}\\n")


@app.task
def job(name, until=None):
    note("start", name)
    while until and not os.path.exists(until.format(worker=WORKER)):
        time.sleep(0.05)
    note("end", name)
"""
"""An application with Celery's default settings, whose task notes each run for `runs`."""


class Application:
    """The folder with `tasks.py`. Each process has a name, and a log of that name."""

    def __init__(self, directory: Path, url: str) -> None:
        self.directory = directory
        self.url = url
        self.started: list[subprocess.Popen[bytes]] = []
        (directory / "tasks.py").write_text(TASKS)

    def start(self, name: str, *words: str) -> subprocess.Popen[bytes]:
        """Run ``python -m WORDS``."""
        # Gunicorn makes a control socket in one of these two folders.
        folders = dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(self.directory))
        with (self.directory / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, "-u", "-m", *words],
                cwd=self.directory,
                env={**os.environ, **folders, "BROKER": self.url, "C_FORCE_ROOT": "1"},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.started.append(process)
        return process

    def worker(self, name: str, *words: str) -> subprocess.Popen[bytes]:
        """Start a worker, and wait until it is ready."""
        return self.workers({name: words})[name]

    def workers(self, words: Mapping[str, Sequence[str]]) -> dict[str, subprocess.Popen[bytes]]:
        """Start workers side by side, each with its options, and wait until all are ready."""
        command = ("celery", "-A", "tasks", "worker", "-l", "info")
        started = {name: self.start(name, *command, "-n", name, *words[name]) for name in words}
        for name in started:
            self.wait_for(name, " ready.")
        return started

    def runs(self, what: str = "start") -> list[tuple[str, str]]:
        """The name and the worker of each `job` of `JOBS` that has noted `what`, in order."""
        lines = (self.directory / "runs").read_text().split("\n")[:-1]
        return [(name, worker) for noted, name, worker in map(str.split, lines) if noted == what]

    def logs(self) -> str:
        """The end of each process's log."""
        return "\n".join(path.read_text()[-1500:] for path in self.directory.glob("*.log"))

    def log(self, name: str) -> str:
        """What a process has written so far."""
        return (self.directory / f"{name}.log").read_text()

    def wait_for(self, name: str, text: str) -> None:
        """Wait until a process has written `text`."""
        wait_until(lambda: text in self.log(name), lambda: self.log(name))

    def check_clean_end(self, name: str, process: subprocess.Popen[bytes]) -> None:
        """Wait for a process to exit, and check that its status is 0 and its log contains no
        error."""
        wait_until(lambda: process.poll() is not None, lambda: self.log(name))
        log = self.log(name)
        assert process.returncode == 0, log
        assert not any(word in log for word in ("Traceback", "ERROR", "never awaited")), log


@contextmanager
def application(directory: Path, url: str) -> Iterator[Application]:
    """An application whose processes are killed at the end of the block."""
    made = Application(directory, url)
    try:
        yield made
    finally:
        for process in made.started:
            if process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            process.wait(TIMEOUT)
