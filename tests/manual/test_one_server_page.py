"""The commands of "Run everything on one server" start the tutorial's services, in eight steps."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.client.identity.identity import Identity
from ciphermq.crypto.pki import dates
from ciphermq.testing.processes import CommandProcess, free_port
from support.machines import TIMEOUT, Machines
from support.pages import commands, programs
from support.systemd import USER, environment_of, verified

COMMANDS = commands("one-server")


class Server(Machines):
    """One machine, whose directories are below `root`. This installation stands for its venv."""

    def local(self, text: str) -> str:
        return re.sub(r"/var/lib/|~/", f"{self.root}/", text)

    def do(self, command: str) -> None:
        match shlex.split(self.local(command)):
            case ["openssl", *_] as words:
                subprocess.run(words, check=True)
            case [_, "init", *words]:
                assert run(["init", *words, "--port", str(free_port())]) == 0
            case [_, "service", *words]:
                self.install(["service", *words, "--user", USER])
            case [_, *words]:
                assert run(words) == 0, command

    def start_service(self, name: str) -> CommandProcess:
        file = self.root / f"units/{name}.service"
        unit = verified(file)
        assert Path(unit["WorkingDirectory"]) == Path.cwd()
        return self.start(shlex.split(unit["ExecStart"])[1:], **environment_of(file))


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    made = Server(tmp_path, monkeypatch)
    monkeypatch.chdir(tmp_path / "app")
    for name, program in zip(("billing.py", "shop.py"), programs("start/tutorial"), strict=True):
        Path(name).write_text(program)
    yield made
    for process in made.processes:
        process.kill()


def test_the_page_has_eight_commands_and_begins_with_the_installation() -> None:
    assert len(COMMANDS) <= 8
    assert not [command for command in COMMANDS if re.search("[;&|]", command)]
    make_venv, install, _, *later = COMMANDS
    venv = make_venv.removeprefix("python3 -m venv ")
    assert install.startswith(f"{venv}/bin/pip install ")
    assert {command.split()[0] for command in later} == {f"{venv}/bin/ciphermq"}


@pytest.mark.extended
def test_an_order_is_billed_after_the_commands(server: Server) -> None:
    assert shutil.which("systemd-analyze"), "systemd is missing: tests/services installs it"
    # A deployment for development, which was copied with the code, must not be used.
    assert run(["init", "--no-passphrase"]) == 0
    assert run(["identity", "add", "billing", "shop", "--no-passphrase"]) == 0
    for command in COMMANDS[2:]:
        server.do(command)
    enabled = re.findall(r"enable --now (.*)", (server.root / "systemctl").read_text())
    assert enabled == ["ciphermq", "ciphermq-renewal.timer", "ciphermq-billing ciphermq-shop"]
    timer_file = server.root / "units/ciphermq-renewal.timer"
    subprocess.run(["systemd-analyze", "verify", "--man=no", timer_file], check=True)

    # systemd doesn't wait until the broker is ready, so the services must.
    billing, shop = (server.start_service(name) for name in enabled[-1].split())
    server.start_unit("ciphermq").wait_for("ciphermq ready on", TIMEOUT)
    for service in (billing, shop):
        service.wait_for("the service is ready", TIMEOUT)
    timer = server.start_unit("ciphermq-renewal")
    assert timer.wait(TIMEOUT) == 0, timer.output

    (web_servers_unit,) = programs("one-server", "ini")
    (server.root / "web.service").write_text(server.local(web_servers_unit))
    environment = os.environ | environment_of(server.root / "web.service")
    subprocess.run([sys.executable, "shop.py", "two chairs"], env=environment, check=True)
    shop.wait_for("invoice 1 for two chairs", TIMEOUT)
    with closing(sqlite3.connect("billing.db")) as db:
        assert db.execute("SELECT order_id FROM invoices").fetchall() == [(1,)]

    identity = Identity.load(server.root / "ciphermq/identities/shop")
    begin, end = dates.validity_ms(identity.certificate)
    assert round((end - begin) / dates.DAY_MS) == 30
    assert identity.verifier.renews
    assert identity.scheduled_keys is not None
