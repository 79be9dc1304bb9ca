"""A real Celery application: workers are killed in the middle of tasks, and none is lost."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from support.queues.background import background_broker
from support.queues.broker import Broker
from support.queues.deployment import make_deployment
from support.queues.engines import Engine
from support.user.pages import blocks
from support.waiting import TIMEOUT

pytestmark = [
    pytest.mark.both_engines,
    pytest.mark.slow,
    pytest.mark.timeout(400),
    pytest.mark.extended,
]

SECRET = "the argument that nobody else may read"

TASKS, CALLS = blocks("extensions/celery", "python", "Use CipherMQ as Celery's broker")

MORE_TASKS = """
import os, time

app.conf.worker_prefetch_multiplier = 1
app.conf.task_routes = {"tasks.bill": {"queue": "bills"}}


def note(what):
    with open("done", "a") as file:
        file.write(f"{what} {os.getpid()} {os.getppid()}\\n")


@app.task
def send(number, secret):
    note(f"begun-{number}")
    time.sleep(0.15)
    note(number)
    return number * 2


@app.task
def bill(number):
    note(f"bill-{number}")
    return -number
"""

FIRST_CALLS = """
import sys
from tasks import app, bill, send

while len(app.control.ping(timeout=5, limit=2)) < 2:
    pass  # both workers must have a part
sent = [send.delay(number, sys.argv[1]) for number in range(20)]
billed = [bill.apply_async((number,), countdown=1) for number in range(3)]
expired = bill.apply_async((9,), countdown=0.5, expires=0.1)
"""

LAST_CALLS = """
print(sum(result.get(timeout=60) for result in sent))
print([result.get(timeout=60) for result in billed])
print(expired.get(timeout=60, propagate=False), expired.state)
print(len(app.control.ping(timeout=60, limit=1)), app.control.purge())
"""


class Workers:
    """Processes of one application, each with those of its pool."""

    def __init__(self, directory: Path, environment: dict[str, str], broker: Broker) -> None:
        self.broker = broker
        self.directory = directory
        self.environment = environment
        self.running: list[subprocess.Popen[bytes]] = []

    def start(self, name: str) -> subprocess.Popen[bytes]:
        words = ["-A", "tasks", "worker", "-n", name, "-c", "2", "-l", "info", "-Q", "celery,bills"]
        with (self.directory / f"{name}.log").open("ab") as log:
            worker = subprocess.Popen(
                [sys.executable, "-m", "celery", *words],
                cwd=self.directory,
                env=self.environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.running.append(worker)
        return worker

    def kill(self, worker: subprocess.Popen[bytes]) -> None:
        """The worker and its pool, all at once."""
        with suppress(ProcessLookupError):  # it has ended by itself
            os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()
        self.running.remove(worker)

    def notes(self) -> list[list[str]]:
        """What the tasks have noted: what, their process, and its worker."""
        done = self.directory / "done"
        return [line.split() for line in done.read_text().splitlines()] if done.exists() else []

    def begun(self, tasks: int, worker: subprocess.Popen[bytes] | None = None) -> list[list[str]]:
        """Wait until so many tasks have begun, perhaps in that worker; return their notes."""

        def begun() -> list[list[str]]:
            notes = [note for note in self.notes() if note[0].startswith("begun")]
            return [note for note in notes if worker is None or note[2] == str(worker.pid)]

        self.until(lambda: len(begun()) >= tasks)
        return begun()

    def log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text()

    def until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            assert time.monotonic() < deadline, self.log("first")
            time.sleep(0.02)


@pytest.fixture
def workers(tmp_path: Path, engine: Engine) -> Iterator[Workers]:
    deployment = make_deployment(tmp_path / "deployment", ["shop"])
    with background_broker(deployment, on=engine) as broker:
        environment = {
            **os.environ,
            "CIPHERMQ_HOME": str(deployment.home),
            "CIPHERMQ_URL": broker.url,
        }
        workers = Workers(tmp_path, environment, broker)
        yield workers
        for worker in list(workers.running):
            workers.kill(worker)


def test_no_task_is_lost_with_its_worker(workers: Workers, tmp_path: Path) -> None:
    (tmp_path / "tasks.py").write_text(TASKS + MORE_TASKS)
    first, second = workers.start("first"), workers.start("second")
    for name in ("first", "second"):
        workers.until(lambda name=name: " ready." in workers.log(name))
    client = subprocess.Popen(
        [sys.executable, "-c", FIRST_CALLS + CALLS + LAST_CALLS, SECRET],
        cwd=tmp_path,
        env=workers.environment,
        stdout=subprocess.PIPE,
        text=True,
    )
    os.kill(int(workers.begun(3, second)[-1][1]), signal.SIGKILL)
    workers.begun(10)
    workers.kill(first)
    said, _ = client.communicate(timeout=TIMEOUT)
    assert said.splitlines() == [
        "7 chairs, packed at try 1",
        "1 desk, packed at try 3",
        "380",
        "[0, -1, -2]",
        "expired REVOKED",
        "1 0",
    ]
    done = {what for what, *_ in workers.notes() if not what.startswith("begun")}
    assert done == {*map(str, range(20)), "bill-0", "bill-1", "bill-2"}
    assert len(workers.begun(20)) > 20  # what was killed has begun again
    second.send_signal(signal.SIGTERM)
    assert second.wait(TIMEOUT) == 0
    stored = workers.broker.stored()
    assert b"bills" in stored
    assert SECRET.encode() not in stored
