"""An application that follows "Run an application on a platform without disks" runs for years.

The server's commands and the Procfile's lines run as processes, whose dates libfaketime sets. Each
process of the application starts with an empty home and an empty temporary directory.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import httpx
import pytest
from machines import Machines

from ciphermq.crypto.pki.authority import CaDirectory
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.testing.processes import CommandProcess, free_port
from support.machine.faketime import faketime_variables, needs_faketime
from support.queues.deployment import now_ms
from support.queues.previews import databases
from support.sql.databases import Database
from support.suite.soak import sized
from support.user.pages import commands, programs
from support.user.systemd import USER
from support.waiting import TIMEOUT, until

__all__ = ["databases"]

pytestmark = [pytest.mark.extended, needs_faketime]

PAGE = "operations/platforms"
PROCFILE = dict(line.split(": ") for line in programs(PAGE, "procfile")[0].splitlines())

DAYS = sized((25, 50, 75, 78), soak=range(8, 401, 14))
"""The days on which the processes run. The variable's certificate has no grace left on day 61."""
BACKUP_DAY, RESTORE_DAY = sized((25, 75), soak=(190, 246))

PROJECT = {
    "manage.py": """
from django.core.management import execute_from_command_line
execute_from_command_line()
""",
    "shop/__init__.py": "",
    "shop/jobs.py": programs(PAGE)[0],
    "shop/settings.py": """
import os
from urllib.parse import unquote, urlsplit

url = urlsplit(os.environ["DATABASE_URL"])
DATABASES = {"default": {
    "ENGINE": "django.db.backends.postgresql", "NAME": url.path[1:], "HOST": url.hostname,
    "PORT": url.port, "USER": url.username, "PASSWORD": unquote(url.password),
}}
INSTALLED_APPS = ["ciphermq.django"]
ALLOWED_HOSTS, ROOT_URLCONF, SECRET_KEY = ["127.0.0.1"], "shop.urls", "only for this test"
""",
    "shop/urls.py": """
from django.db import connection, transaction
from django.http import HttpResponse
from django.urls import path
from shop import jobs

def order(request, item):
    jobs.order(item)
    return HttpResponse()

@transaction.atomic
def remind(request, item, days):
    jobs.service.send(connection, item, to="shop", delay=days * 86_400)
    return HttpResponse()

urlpatterns = [path("<item>", order), path("<item>/<int:days>", remind)]
""",
    "shop/wsgi.py": """
from django.core.wsgi import get_wsgi_application
application = get_wsgi_application()
""",
}


class Server(Machines):
    """The machine of the broker and the CA, whose directories are below `root`."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(root, monkeypatch)
        self.home = root / "var/lib/ciphermq"
        self.home.parent.mkdir(parents=True)
        self.broker: CommandProcess
        self.public_host = "127.0.0.1"
        self._port = free_port()
        monkeypatch.setenv("CIPHERMQ_HOME", str(self.home))

    def run(self, command: str) -> str:
        """Run a line of the manual in the deployment's directory, and return its output."""
        line = re.sub(r"(?<=\s)~?/", f"{self.root}/", command)
        line = re.sub(r"\w+\.example\.org:7443", f"{self.public_host}:{self._port}", line)
        line = line.replace("queue.example.org", f"{self.public_host} --port {self._port}")
        if line.startswith("ciphermq service"):
            self.install([*shlex.split(line)[1:], "--user", USER])
            return ""
        directory = self.home if self.home.exists() else self.root
        done = subprocess.run(
            line, shell=True, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True
        )
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout.decode()

    def follow(self, heading: str, page: str = PAGE) -> str:
        """Run the commands of a section, and return the last one's output."""
        return [self.run(command) for command in commands(page, heading)][-1]

    def start_broker(self) -> None:
        self.broker = self.start_unit("ciphermq")
        self.broker.wait_for("ciphermq ready on", TIMEOUT)

    def run_timer(self) -> None:
        renewal = self.start_unit("ciphermq-renewal")
        assert renewal.wait(TIMEOUT) == 0, renewal.output

    def renew_if_due(self, day: int) -> None:
        """Run the timer until the application has asked for its renewal, if that is due."""

        def has_time_left() -> bool:
            newest = CaDirectory(self.home / "ca").newest("shop")
            return newest.not_after_ms > now_ms() + (day + 15) * DAY_MS

        until(lambda: has_time_left() or self.run_timer(), "the renewal")


class Dyno:
    """One of the application's processes, on a machine without files."""

    def __init__(self, line: str, application: Path, variables: dict[str, str]) -> None:
        disk = Path(tempfile.mkdtemp(dir=application.parent))
        (disk / "home").mkdir()
        (disk / "tmp").mkdir()
        self.port = free_port()
        self._log = disk / "log"
        inherited = {name: each for name, each in os.environ.items() if "CIPHERMQ" not in name}
        own = {
            "HOME": str(disk / "home"),
            "XDG_CONFIG_HOME": str(disk / "home"),
            "TMPDIR": str(disk / "tmp"),
            "PORT": str(self.port),
            "GUNICORN_CMD_ARGS": f"--bind 127.0.0.1:{self.port}",
        }
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                f"exec {line}",
                shell=True,
                cwd=application,
                env=inherited | variables | own,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @property
    def output(self) -> str:
        return self._log.read_text()

    def wait_for(self, text: str) -> None:
        until(lambda: text in self.output or self._process.poll() is not None, text)
        assert text in self.output, self.output

    def wait(self) -> int:
        return self._process.wait(TIMEOUT)

    def stop(self, how: signal.Signals = signal.SIGTERM) -> int:
        """Signal all of this machine's processes, as platforms do, and return the exit status."""
        if self._process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, how)
        return self.wait()


class Platform:
    """Starts the application's processes with the variables that the operator has stored."""

    def __init__(self, application: Path, database_url: str) -> None:
        self.variables = {"DATABASE_URL": database_url, "DJANGO_SETTINGS_MODULE": "shop.settings"}
        self.dynos: list[Dyno] = []
        self._application = application
        (application / "shop").mkdir()
        for name, text in PROJECT.items():
            (application / name).write_text(text)

    def store_secret(self, value: str) -> None:
        self.variables["CIPHERMQ_IDENTITY_SECRET"] = value

    def start(self, line: str) -> Dyno:
        self.dynos.append(Dyno(PROCFILE.get(line, line), self._application, self.variables))
        return self.dynos[-1]

    def run(self, line: str) -> str:
        dyno = self.start(line)
        assert dyno.wait() == 0, dyno.output
        return dyno.output

    def request(self, *paths: str) -> None:
        """Start a web process, let it answer a request for each path, and stop it."""
        web = self.start("web")
        web.wait_for("Listening at")
        for path in paths:
            url = f"http://127.0.0.1:{web.port}/{path}"
            assert httpx.get(url, timeout=TIMEOUT, trust_env=False).is_success, web.output
        assert web.stop() == 0

    def packed(self) -> list[str]:
        """Return the items that all workers have handled so far."""
        return [item for each in self.dynos for item in re.findall(r"packed (\S+)", each.output)]


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    made = Server(tmp_path, monkeypatch)
    yield made
    for process in made.processes:
        process.kill()


@pytest.fixture
def platform(server: Server, database) -> Iterator[Platform]:
    made = Platform(server.root / "app", database.url)
    yield made
    for dyno in made.dynos:
        dyno.stop(signal.SIGKILL)
        print(dyno.output)  # pytest shows this only after a failure


def restore_broker(server: Server) -> None:
    for command in commands("runbooks/broker-data", "On one server"):
        if "start-empty" not in command:
            server.run(command)


@pytest.mark.timeout(sized(400, soak=580))
def test_one_variable_serves_for_years(
    server: Server, platform: Platform, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.follow("Set up the server")
    platform.store_secret(server.follow("Put the identity into a variable"))
    platform.run("release")
    (server.root / "var/backups").mkdir()
    for name, value in faketime_variables(server.root).items():
        monkeypatch.setenv(name, value)

    for day in DAYS:
        monkeypatch.setenv("FAKETIME", f"+{day}d")
        platform.request(f"order-{day}")  # the broker is down
        if day == RESTORE_DAY:
            restore_broker(server)
        server.start_broker()
        server.run_timer()
        worker = platform.start("worker")
        worker.wait_for(f"packed order-{day}")
        server.renew_if_due(day)
        if day == DAYS[-2]:
            platform.request("reminder/2")
        if day == BACKUP_DAY:
            server.run(commands("operations/backups", "Back up the broker")[0])
        if day == DAYS[-1]:
            until(lambda: "reminder" in platform.packed(), "the reminder")
        assert json.loads(server.run("ciphermq identity show shop --json"))["status"] != "expired"
        assert (worker.stop(), server.broker.stop()) == (0, 0)

    assert sorted(platform.packed()) == sorted(["reminder", *(f"order-{day}" for day in DAYS)])


def test_a_job_runs_in_production_and_in_a_preview(
    server: Server, platform: Platform, databases: tuple[Database, Database]
) -> None:
    """The preview uses production's server here, where the page sets up a second one."""
    server.follow("Set up the server")
    server.start_broker()
    (run_job,), (on_cloud_run,) = commands(PAGE, "Run a job"), commands(PAGE, "On Cloud Run")
    preview = {"DATABASE_URL": databases[0].url, "SERVICE_NAME": "shop-pr-12"}
    for heading, variables in (
        ("Put the identity into a variable", {}),
        ("Previews and staging", preview),
    ):
        value = server.follow(heading)
        assert len(value) <= 4096
        platform.store_secret(value)
        platform.variables |= variables
        platform.run("release")
        worker = platform.start(on_cloud_run.replace("0.0.0.0", "127.0.0.1"))
        platform.run(run_job)
        worker.wait_for("packed tea")
        worker.wait_for("the service is ready")
        url = f"http://127.0.0.1:{worker.port}/health/ready"
        assert httpx.get(url, timeout=TIMEOUT, trust_env=False).is_success
    assert platform.packed() == ["tea", "tea"]
    assert not any("second database" in each.output for each in platform.dynos)


def test_the_timer_reaches_the_broker_although_the_public_address_is_closed(server: Server) -> None:
    server.public_host = "127.0.0.2"  # the broker listens only on 127.0.0.1
    server.follow("Set up the server")
    server.start_broker()
    server.run_timer()
    server.run("ciphermq ca renew --passphrase-file ~/ca.passphrase")
    server.run("ciphermq queues --identity admin")
