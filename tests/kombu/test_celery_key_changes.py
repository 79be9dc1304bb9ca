"""Celery workers that call each other's tasks, through each change of keys."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.key_changes.conformance import KeyChangeConformance
from support.key_changes.holder import NotSent
from support.key_changes.with_broker import WithBroker
from support.suite import preloading
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

_CELERY = "celery.__main__"
_IMPORTED_ONCE = (
    _CELERY,
    "celery.apps.worker",
    "celery.bin.celery",
    "celery.worker.consumer",
    "ciphermq.client.client",
    "ciphermq.kombu.transport",
)
"""The suite starts a dozen workers, so the fork server imports these modules for all of them."""


class CeleryProgram:
    """A process that runs `celery_program.py`."""

    def __init__(self, holder: CeleryHolder, name: str, machine: str) -> None:
        self._home = holder.machines.root / machine
        for file in ("answers", "handled"):
            (self._home / file).write_text("")
        self._log = self._home / "worker.log"
        shutil.copy(Path(__file__).with_name("celery_program.py"), self._home / "tasks.py")
        variables = holder.variables(name, machine) | holder.short_intervals()
        variables["CLIENT_NAME"] = name
        variables["CIPHERMQ_IDENTITY"] = str(holder.identity_path(name, machine))
        worker = ["worker", "--pool=solo", "--without-mingle", "--loglevel=info", "-n", machine]
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", _CELERY, "-A", "tasks", *worker],
                cwd=self._home,
                env={**os.environ, **variables, "C_FORCE_ROOT": "1"},
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                text=True,
            )
        holder.stack.callback(self._kill)
        until(lambda: " ready." in self._read("worker.log"), "it is ready")

    def _read(self, file: str) -> str:
        assert self._process.poll() is None, self._log.read_text()[-3000:]
        return (self._home / file).read_text()

    def send(self, to: str, text: str) -> None:
        earlier = self._read("answers")
        print(to, text, file=self._process.stdin, flush=True)
        until(lambda: self._read("answers") != earlier, "the task is called")
        if (answer := self._read("answers").splitlines()[-1]) != "sent":
            raise NotSent(answer)

    def handled(self) -> list[str]:
        return self._read("handled").splitlines()

    def stop(self) -> None:
        self._process.terminate()
        self._process.wait(TIMEOUT)

    def _kill(self) -> None:
        self._process.kill()
        self._process.communicate()


class CeleryHolder(WithBroker):
    settings = """
[[access.rules]]
clients = ["shop", "billing", "eve"]
actions = ["publish", "consume", "configure"]
objects = ["queue:shop.*", "exchange:shop.*"]
keep_ownership = true
"""

    def open(self) -> None:
        super().open()
        self.patch.setitem(preloading._PRELOADED, _CELERY, _IMPORTED_ONCE)

    def launch(self, name: str, machine: str) -> CeleryProgram:
        return CeleryProgram(self, name, machine)

    def queue(self, name: str) -> str:
        return f"shop.{name}"


class TestCeleryKeyChanges(KeyChangeConformance):
    kind = CeleryHolder
