"""The commands of "On one server" install, deploy, restore and uninstall.

Here the test stands in for systemd. `make test-systemd` runs the same commands under a real one.
"""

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

import httpx
import pytest
from machines import Machines

from ciphermq.cli.main import run
from ciphermq.crypto.pki import dates
from ciphermq.identity.identity import Identity
from ciphermq.testing.processes import CommandProcess, free_port
from support.user.pages import commands, programs
from support.user.systemd import USER, environment_of, verified
from support.waiting import TIMEOUT

PAGE = "operations/production"
COMMANDS = commands(PAGE, "Install")


class Server(Machines):
    """One machine, whose directories are below `root`. This installation stands for its venv."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(root, monkeypatch)
        self.running: dict[str, CommandProcess] = {}
        self.ports = {"9464": free_port(), "9465": free_port()}
        for directory in ("etc/default", "etc/systemd", "var/lib", "var/backups"):
            (root / directory).mkdir(parents=True)
        (root / "etc/systemd/system").symlink_to(root / "units")
        (profile,) = programs(PAGE, "sh", "Install")
        monkeypatch.setenv(*self.local(profile).split()[-1].split("="))

    def local(self, text: str) -> str:
        """Return `text` with each absolute path moved below `root`, and with free ports."""
        text = re.sub("|".join(self.ports), lambda port: str(self.ports[port[0]]), text)
        return re.sub(r"""(?<=[\s='"])~?/""", f"{self.root}/", text)

    def follow(self, heading: str) -> None:
        """Run the commands of one section of the page."""
        calls = self.root / "systemctl"
        for command in commands(PAGE, heading):
            calls.write_text("")
            self.do(command)
            for call in calls.read_text().splitlines():
                self.systemctl(*(word for word in call.split() if not word.startswith("-")))

    def do(self, command: str) -> None:
        match shlex.split(self.local(command)):
            case ["python3" | "/opt/ciphermq/bin/pip" | "userdel", *_]:
                pass  # only the guest of `make test-systemd` has a venv and users of its own
            case ["ciphermq", "init", *words]:
                assert run(["init", *words, "--port", str(free_port())]) == 0
            case ["ciphermq", "service", *words]:
                self.install(["service", *words, "--user", USER])
            case ["ciphermq", *words]:
                assert run(words) == 0, command
            case _:
                subprocess.run(["bash", "-c", self.local(command)], check=True)

    def systemctl(self, verb: str, *names: str) -> None:
        for name in names:
            if name.endswith(".timer"):
                timer = self.root / "units" / name
                subprocess.run(["systemd-analyze", "verify", "--man=no", timer], check=True)
                continue
            if verb in ("stop", "restart", "disable"):
                assert self.running.pop(name).stop() == 0
            if verb not in ("start", "restart", "enable"):
                continue
            if name == "ciphermq-renewal":
                renewal = self.start_unit(name)
                assert renewal.wait(TIMEOUT) == 0, renewal.output
            else:
                start = self.start_unit if name == "ciphermq" else self.start_service
                self.running[name] = start(name)
                self.running[name].wait_for("ciphermq ready on|the service is ready", TIMEOUT)

    def order(self, item: str, answer: str) -> None:
        """Place an order as the web server would, and wait for billing's answer."""
        (web_servers_unit,) = programs(PAGE, "ini")
        (self.root / "web.service").write_text(self.local(web_servers_unit))
        environment = os.environ | {"CIPHERMQ_HOME": ""} | environment_of(self.root / "web.service")
        subprocess.run([sys.executable, "shop.py", item], env=environment, check=True)
        self.running["ciphermq-shop"].wait_for(f"{answer} for {item}", TIMEOUT)

    def start_service(self, name: str) -> CommandProcess:
        file = self.root / f"units/{name}.service"
        unit = verified(file)
        assert Path(unit["WorkingDirectory"]) == Path.cwd()
        variables = environment_of(file)
        defaults = self.root / unit["EnvironmentFile"].removeprefix("-/")
        if defaults.exists():
            variables |= dict(line.split("=") for line in defaults.read_text().split())
        return self.start(shlex.split(unit["ExecStart"])[1:], **variables)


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
    assert {command.split()[0] for command in later} == {"ciphermq"}
    assert f":{venv}/bin" in programs(PAGE, "sh", "Install")[0]


def test_repeating_the_installation_does_not_replace_the_cas_passphrase(server: Server) -> None:
    (make_passphrase,) = [command for command in COMMANDS if command.startswith("openssl")]
    file = server.root / "ca.passphrase"
    server.do(make_passphrase)
    first = file.read_text()
    server.do(make_passphrase)
    assert file.read_text().startswith(first)


def test_the_backup_of_a_database_that_is_elsewhere_fails(server: Server) -> None:
    make_directory, *later = commands(PAGE, "Back up")
    server.do(make_directory)
    copies = [command for command in later if command.startswith("sqlite3")]
    assert copies
    for command in copies:
        with pytest.raises(subprocess.CalledProcessError):
            server.do(command)
    assert not list(server.root.rglob("*.db"))


@pytest.mark.extended
def test_orders_are_billed_after_the_installation_a_deploy_and_a_restore(server: Server) -> None:
    assert shutil.which("systemd-analyze"), "systemd is missing: tests/services installs it"
    # A deployment for development, which was copied with the code, must not be used.
    assert run(["init", "ciphermq", "--no-passphrase"]) == 0
    assert run(["identity", "add", "billing", "shop", "--no-passphrase", "--home", "ciphermq"]) == 0
    server.follow("Install")
    server.follow("Set variables, and serve metrics")
    server.order("two chairs", "invoice 1")

    Path("billing.py").write_text(Path("billing.py").read_text().replace('f"invoice', 'f"bill'))
    server.follow("Deploy new code")
    server.order("one desk", "bill 2")

    server.follow("Back up")
    passphrase = (server.root / "ca.passphrase").read_text()
    server.follow("Uninstall")
    assert not server.running
    for directory in ("units", "etc/default", "var/lib"):
        assert not list((server.root / directory).iterdir())
    for file in Path().glob("*.db*"):
        file.unlink()

    (server.root / "ca.passphrase").write_text(passphrase)
    server.follow("Restore onto a new server")
    server.order("a lamp", "bill 3")
    with closing(sqlite3.connect("billing.db")) as db:
        assert db.execute("SELECT order_id FROM invoices").fetchall() == [(1,), (2,), (3,)]
    assert run(["queues"]) == 0
    for port in server.ports.values():
        metrics = httpx.get(f"http://127.0.0.1:{port}/metrics", timeout=TIMEOUT, trust_env=False)
        assert "ciphermq_service_ready 1" in metrics.text

    identity = Identity.load(server.root / "var/lib/ciphermq/identities/shop")
    begin, end = dates.validity_ms(identity.certificate)
    assert round((end - begin) / dates.DAY_MS) == 30
    assert identity.verifier.renews
    assert identity.scheduled_keys is not None
