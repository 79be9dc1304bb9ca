"""The example in Node: every result takes effect once and in order, whichever process is killed."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from ciphermq.testing.processes import descendants, free_port
from support.user.pages import ROOT, programs
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

RESULTS = [
    {"id": f"R{number}", "patient": f"P{number % 3}", "potassium": 3 + number % 5}
    for number in range(240)
]


class Site:
    """A copy of the example, with the processes that the manual's page starts."""

    def __init__(self, folder: Path) -> None:
        self.folder = shutil.copytree(ROOT / "examples/node", folder)
        (block,) = programs(ROOT / "docs/client/other-languages.md", "sh")
        names = ("broker", "service", "receiver", "node")
        self.commands = dict(zip(names, block.splitlines(), strict=True))
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.started: list[subprocess.Popen[bytes]] = []
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        variables = {"PATH": path, "HOME": str(folder), "CIPHERMQ_HTTP__ADDRESS": ""}
        self.options = {"cwd": folder, "env": os.environ | variables}

    def run(self, command: str) -> None:
        subprocess.run(shlex.split(command), check=True, timeout=TIMEOUT, **self.options)

    def start(self, name: str) -> None:
        with (self.folder / f"{name}.log").open("w") as log:
            words = shlex.split(self.commands[name])
            process = subprocess.Popen(
                words, stdout=log, stderr=log, start_new_session=True, **self.options
            )
        self.running[name] = process
        self.started.append(process)

    def kill(self, name: str) -> None:
        self.running[name].kill()
        self.running[name].wait()

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            assert time.monotonic() < deadline, "\n".join(map(self.log, self.running))
            time.sleep(0.01)

    def stored(self) -> list[tuple[str, str]]:
        with closing(sqlite3.connect(self.folder / "hospital.db", timeout=TIMEOUT)) as database:
            return database.execute("SELECT id, patient FROM results ORDER BY rowid").fetchall()

    def wait_for_progress(self) -> None:
        wanted = min(len(self.stored()) + 10, len(RESULTS))
        self.until(lambda: len(self.stored()) >= wanted)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    if shutil.which("node") is None and os.environ.get("CI") != "true":
        pytest.skip("needs Node.js 26")
    made = Site(tmp_path / "site")
    try:
        made.run(f"ciphermq init --no-passphrase --port {free_port()}")
        for name in ("lab", "hospital"):
            made.run(f"ciphermq identity add {name} --no-passphrase")
        shutil.copytree(made.folder / "ciphermq/server", made.folder / "unused-server")
        for name, ready in (("broker", "ciphermq ready on"), ("service", "the service is ready")):
            made.start(name)
            made.until(lambda name=name, ready=ready: ready in made.log(name))
        made.start("receiver")
        yield made
    finally:
        for process in made.started:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@pytest.mark.timeout(300)
def test_each_result_takes_effect_once_and_in_order(site: Site) -> None:
    shipped = json.loads((site.folder / "results.json").read_text())
    assert shipped[0].keys() == RESULTS[0].keys()
    (site.folder / "results.json").write_text(json.dumps(RESULTS))
    site.start("node")

    site.wait_for_progress()
    (sender,) = set(descendants(site.running["node"].pid)) - {site.running["node"].pid}
    os.kill(sender, signal.SIGKILL)
    assert site.running["node"].wait(TIMEOUT) != 0
    site.start("node")
    for name in ("service", "broker", "receiver", "node"):
        site.wait_for_progress()
        site.kill(name)
        if name == "broker":
            assert len(site.stored()) < len(RESULTS)
            shutil.rmtree(site.folder / "ciphermq/server")
            (site.folder / "unused-server").rename(site.folder / "ciphermq/server")
        site.start(name)

    site.until(lambda: site.running["node"].poll() is not None)
    assert site.running["node"].returncode == 0, site.log("node")
    assert site.log("node").count(" is stored") == len(RESULTS)
    lines = (site.folder / "answers.jsonl").read_text().splitlines()
    patient_of = {result["id"]: result["patient"] for result in RESULTS}
    answered = [json.loads(json.loads(line)["payload"])["result"] for line in lines]
    for ids in ([each for each, _ in site.stored()], answered):
        # The sort is stable, so it keeps each patient's order.
        assert sorted(ids, key=patient_of.get) == sorted(patient_of, key=patient_of.get)
