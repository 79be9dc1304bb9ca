"""The runbooks for a planned change of key and for a leaked variable, on a single server.

The workers and the web processes are real processes that share one PostgreSQL. The conformance
suite in `support.key_changes` follows the commands for three machines.
"""

from __future__ import annotations

import io
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import redirect_stdout
from pathlib import Path
from typing import Final

import psycopg
import pytest
from machines import Machines

from ciphermq.cli.main import run
from ciphermq.testing.processes import CommandProcess, free_port
from support.user.pages import commands
from support.user.runbooks import fingerprint_in
from support.user.systemd import USER
from support.waiting import TIMEOUT, until

pytestmark = pytest.mark.extended

PAGE: Final = "runbooks/keys"

APPLICATION: Final = """
import os, sys
import ciphermq

service = ciphermq.Service("billing", database=os.environ["DATABASE_URL"])

@service.handler(senders=["billing", "shop"])
def note(job: str, db, message: ciphermq.Message) -> None:
    if job == "broken" and "REPAIRED" not in os.environ:
        message.reject("broken")
    else:
        db.execute("INSERT INTO effects VALUES (%s)", [job])

if __name__ == "__main__":
    for job in sys.argv[1:]:
        with service.transaction() as db:
            print(service.send(db, job, to="billing", delay=3600 if job == "reminder" else None))
"""


class Server(Machines):
    """The machine of the broker and the CA, and the processes of the application `billing`."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch, database_url: str) -> None:
        super().__init__(root, monkeypatch)
        self._database_url = database_url
        monkeypatch.setenv("CIPHERMQ_HOME", str(root / "ciphermq"))
        Path("billing.py").write_text(APPLICATION)
        with psycopg.connect(database_url) as connection:
            connection.execute("CREATE TABLE effects (job text)")
        ca = "--passphrase-file ca.passphrase"
        self.run(f"ciphermq init {root}/ciphermq --production --port {free_port()} {ca}")
        self.run(f"ciphermq identity add billing shop --no-passphrase {ca}")
        broker = self.start(["server"], CIPHERMQ_HOME=os.environ["CIPHERMQ_HOME"])
        broker.wait_for("ciphermq ready on", TIMEOUT)

    def run(self, command: str) -> str:
        """Run a line of the manual, and return its output."""
        line = command.replace("~/", "").replace("$DATABASE_URL", self._database_url)
        _, *words = shlex.split(line)
        with redirect_stdout(io.StringIO()) as output:
            if words[0] == "service":
                self.install([*words, "--user", USER])
            else:
                assert run(words) == 0, command
        return output.getvalue()

    def follow(self, heading: str, **placeholders: str) -> list[str]:
        """Run the commands of a section of the runbook, and return their outputs."""
        lines = "\n".join(commands(PAGE, heading))
        for name, value in placeholders.items():
            lines = lines.replace(name, value)
        return [self.run(line) for line in lines.splitlines()]

    def export_first_value(self) -> str:
        self.run("ciphermq keys schedule --off --identity billing")
        return self.run("ciphermq identity export billing --variable").strip()

    def _variables(self, value: str | None) -> dict[str, str]:
        """Return the variables of a platform's process with `value`, or of the server's own."""
        variables = {"DATABASE_URL": self._database_url}
        if value is None:
            return variables | {"CIPHERMQ_HOME": os.environ["CIPHERMQ_HOME"]}
        disk = tempfile.mkdtemp(dir=self.root)
        return variables | {"CIPHERMQ_IDENTITY_SECRET": value, "TMPDIR": disk, "HOME": disk}

    def worker(self, value: str | None, **variables: str) -> CommandProcess:
        worker = self.start(["run", "billing"], **self._variables(value), **variables)
        worker.wait_for("the service is ready", TIMEOUT)
        return worker

    def add(self, value: str | None, *jobs: str) -> list[str]:
        """Add jobs in a web process, and return their ids."""
        inherited = {name: each for name, each in os.environ.items() if "CIPHERMQ" not in name}
        words, variables = [sys.executable, "billing.py", *jobs], self._variables(value)
        return subprocess.check_output(words, env=inherited | variables, text=True).split()

    def send_from_shop(self, job: str) -> None:
        Path("order").write_text(job)
        self.run("ciphermq send billing order --identity shop")

    def effects(self) -> list[str]:
        with psycopg.connect(self._database_url) as connection:
            return sorted(job for (job,) in connection.execute("SELECT job FROM effects"))

    def await_effects(self, *jobs: str) -> None:
        until(lambda: set(jobs) <= set(self.effects()), f"{jobs} have run")
        assert self.effects() == sorted(jobs)

    def queue(self, name: str = "billing") -> dict[str, int]:
        """Return the counts of a queue, which are all missing if the queue is."""
        queues = json.loads(self.run("ciphermq queues --json"))
        return next((each for each in queues if each["name"] == name), {})

    def dead_letters(self) -> int:
        return self.queue("dead.billing").get("messages_ready", 0)

    def serials(self) -> list[str]:
        return [each["serial"] for each in json.loads(self.run("ciphermq ca list billing --json"))]

    def await_outbox(self) -> None:
        """Wait until the Outbox needs no certificate except the newest."""

        def needed() -> set[str]:
            status = self.run('ciphermq outbox status "$DATABASE_URL"')
            return set(re.findall(r"the certificate (\w+) is needed", status))

        until(lambda: needed() <= {self.serials()[-1]}, "the re-encryption")

    def revoke_old_certificates(self) -> None:
        self.follow("Revoke the old certificates", SERIAL=self.serials()[-2])


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, database) -> Iterator[Server]:
    made = Server(tmp_path, monkeypatch, database.url)
    yield made
    for process in made.processes:
        process.kill()
        print(process.output)  # pytest shows this only after a failure


def test_an_overlapping_deploy_on_a_platform_loses_no_job_and_no_dead_letter(
    server: Server,
) -> None:
    old_value = server.export_first_value()
    relaying, standby = server.worker(old_value), server.worker(old_value)
    server.add(old_value, "before", "broken", "reminder")
    until(server.dead_letters, "the rejection")

    advice, _, exported = server.follow("On a platform")
    assert "dead letters" in advice
    new_value = exported.strip()
    new = server.worker(new_value, REPAIRED="1")
    # An old worker still relays the Outbox, and can't read these rows.
    first = [f"first-{number}" for number in range(5)]
    server.add(new_value, *first)
    relaying.wait_for("key-missing", TIMEOUT)
    assert (standby.stop(), relaying.stop()) == (0, 0)

    # Now the new worker relays, and the broker gives some of the jobs to an old worker.
    new.wait_for("now sends", TIMEOUT)
    restarted = server.worker(old_value)
    later: list[str] = []
    for value in (old_value, new_value):
        jobs = [f"later-{len(later) + number}" for number in range(5)]
        later += jobs
        server.add(value, *jobs)
    until(lambda: "has a new key" in restarted.output, "a requeue")
    assert restarted.stop() == 0
    server.await_effects("before", *first, *later)
    for worker in (relaying, standby, restarted, new):
        assert not re.search("discard|cancel|reject the", worker.output)

    server.await_outbox()
    assert server.dead_letters() == 1
    server.follow("Redrive the dead letters")
    server.await_effects("before", "broken", *first, *later)
    server.revoke_old_certificates()
    server.add(new_value, "after")
    server.await_effects("before", "broken", "after", *first, *later)
    # The broker has the reminder twice: with the old signature, and with the new one.
    assert (server.queue()["messages_delayed"], server.dead_letters()) == (2, 0)
    assert json.loads(server.run('ciphermq outbox failed "$DATABASE_URL" --json')) == []


def test_a_change_on_one_server_loses_no_waiting_job(server: Server) -> None:
    server.run("ciphermq service install billing --now")
    old = server.worker(None)
    server.send_from_shop("before")
    server.await_effects("before")
    server.run("ciphermq queues pause billing")
    server.add(None, "waiting")
    until(lambda: server.queue()["messages_ready"], "the job is at the broker")

    *_, shown = server.follow("On one server")
    assert "restart ciphermq-billing" in (server.root / "systemctl").read_text()
    assert old.stop() == 0
    server.worker(None)
    (trust,) = commands(PAGE, "Confirm the key at each sender")
    trust = trust[trust.index("ciphermq keys") :].replace("shop/identity", "shop")
    server.run(trust.replace("FINGERPRINT", fingerprint_in(shown)))
    server.await_outbox()
    server.run("ciphermq queues resume billing")
    server.revoke_old_certificates()

    server.send_from_shop("after")
    server.await_effects("before", "waiting", "after")


def test_a_leaked_variable_costs_the_applications_own_waiting_jobs(server: Server) -> None:
    leaked = server.export_first_value()
    worker = server.worker(leaked)
    server.run("ciphermq queues pause billing")
    lost = server.add(leaked, "queued", "reminder")
    server.send_from_shop("from shop")
    until(lambda: server.queue().get("messages_delayed"), "the jobs have left")
    assert worker.stop() == 0

    revoke, list_failed = commands(PAGE, "A leaked variable")
    server.run(revoke)
    lost += server.add(leaked, "added later")
    new_value = server.follow("On a platform")[-1].strip()
    server.worker(new_value)
    server.run("ciphermq queues resume billing")
    server.add(new_value, "after")

    server.await_effects("from shop", "after")
    until(lambda: all(job in server.run(list_failed) for job in lost))
    assert "sender-revoked" in server.run(list_failed)
