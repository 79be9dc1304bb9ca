"""Runs the services of `examples/compose` as local processes, in place of a container engine.

Docker Compose itself reads the file. Each service gets a directory that stands for its root, with
links to its volumes. The paths, hosts and ports in its commands, variables and scripts are replaced
by local ones. Users, networks and read-only roots are not imitated.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from ciphermq.testing.processes import LAUNCH, free_port
from support.machine.faketime import faketime_variables
from support.sql.postgres import PASSWORD, USER, Postgres, required_binaries
from support.user.pages import ROOT, commands
from support.waiting import TIMEOUT, until
from system.helpers.tools import tool

EXAMPLE = ROOT / "examples/compose"
PAGE = "operations/containers"
_SERVICE_NAMES = "docker compose config --services"
_PROBE_PAUSE = 0.5
"""Each health check starts a process, which takes CPU time from the services that are starting."""


def copy_example(top: Path) -> Path:
    """Copy the example without a developer's secrets, and return its new directory."""
    directory = top / "examples/compose"
    private = shutil.ignore_patterns(".env", "secrets", "backup", "dumps")
    shutil.copytree(EXAMPLE, directory, ignore=private)
    shutil.copytree(ROOT / "deploy", top / "deploy")
    return directory


def compose_config(directory: Path) -> subprocess.CompletedProcess[str]:
    """Have Docker Compose check the file, and print it as JSON. That needs no engine."""
    return subprocess.run(
        [tool("docker-compose"), "config", "--format", "json"],
        cwd=directory,
        env={"HOME": str(directory)},
        capture_output=True,
        text=True,
        check=False,
    )


def services_of(directory: Path) -> dict[str, Any]:
    """Return the file's services, completed with the defaults of their images."""
    done = compose_config(directory)
    assert (done.returncode, done.stderr) == (0, "")
    config = json.loads(done.stdout)
    for service in config["services"].values():
        for secret in service.get("secrets", ()):
            source = config["secrets"][secret["source"]]["file"]
            mount = {"type": "bind", "source": source, "target": f"/run/secrets/{secret['source']}"}
            service["volumes"].append(mount)
        if "build" in service:
            _add_image(service, Path(service["build"]["context"], service["build"]["dockerfile"]))
    return config["services"]


def _add_image(service: dict[str, Any], containerfile: Path) -> None:
    last_stage = containerfile.read_text().replace("\\\n", " ").rpartition("\nFROM ")[2]
    image = dict(re.findall(r"^([A-Z]+) (.*)", last_stage, re.MULTILINE))
    variables = dict(each.split("=", 1) for each in image["ENV"].split())
    del variables["PATH"]
    service["environment"] = variables | service.get("environment", {})
    service["command"] = service.get("command") or json.loads(image["CMD"])
    service.setdefault("working_dir", image["WORKDIR"])
    if "healthcheck" not in service and "HEALTHCHECK" in image:
        probe = json.loads(image["HEALTHCHECK"].partition(" CMD ")[2])
        service["healthcheck"] = {"test": ["CMD", *probe]}


class Container:
    """One replica of a service."""

    def __init__(self, project: Project, name: str, root: Path, *more_mounts: Any) -> None:
        self.service = project.services[name]
        self.process: subprocess.Popen[bytes] | None = None
        self.log = root / "log"
        self._project = project
        self._root = root
        self._ports = project.ports | {"9464": free_port()}  # each worker has its own metrics
        mounts = [*self.service["volumes"], *more_mounts]
        self._paths = [*self.service["tmpfs"], *(each["target"] for each in mounts)]

        shutil.rmtree(root, ignore_errors=True)
        for path in self.service["tmpfs"]:
            self._path(path).mkdir(parents=True)
        for mount in mounts:
            self._mount(mount)
        if not (directory := self._path(self.service["working_dir"])).exists():
            directory.symlink_to(self.service["build"]["context"])

    def _path(self, path: str) -> Path:
        return self._root / path.lstrip("/")

    def _mount(self, mount: dict[str, Any]) -> None:
        source = self._project.directory / mount["source"]
        if mount["type"] == "volume":
            source = self._project.volumes / mount["source"]
            source.mkdir(parents=True, exist_ok=True)
        target = self._path(mount["target"])
        target.parent.mkdir(parents=True, exist_ok=True)
        if scripts := list(source.glob("*.sh")):
            target.mkdir()
            for script in scripts:
                (target / script.name).write_text(self._local(script.read_text()))
        else:
            target.symlink_to(source)

    def _local(self, text: str) -> str:
        """Return `text` with local paths, hosts and ports. Nothing listens beyond loopback."""
        text = text.replace("--host broker", "--host localhost --port 7443")
        text = text.replace("0.0.0.0", "127.0.0.1").replace("@db:", "@127.0.0.1:")
        text = re.sub(r"\bchown ", "true ", text)  # all processes have the test's user
        port = rf"(?:^|(?<=[: ]))({'|'.join(self._ports)})\b"
        text = re.sub(port, lambda found: str(self._ports[found[1]]), text)
        path = rf"(?<![\w/])({'|'.join(self._paths)})\b"
        return re.sub(path, lambda found: str(self._path(found[1])), text)

    def _options(self) -> dict[str, Any]:
        variables = {name: self._local(text) for name, text in self.service["environment"].items()}
        variables["PATH"] = f"{Path(sys.executable).parent}:{os.defpath}"
        variables["TMPDIR"] = str(self._path("/tmp"))
        directory = self._path(self.service["working_dir"])
        return {"env": variables | self._project.clock | self._project.release, "cwd": directory}

    def execute(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command to its end, as `docker compose exec` does."""
        return subprocess.run(
            [self._local(word) for word in words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
            **self._options(),
        )

    def start(self) -> None:
        """Start the service's command, unless it is running."""
        if self.process is not None and self.process.poll() is None:
            return
        words = [self._local(word) for word in self.service["command"]]
        options = self._options()
        words[0] = shutil.which(words[0], path=options["env"]["PATH"])
        shutil.rmtree(options["env"]["TMPDIR"])  # each start has an empty tmpfs
        Path(options["env"]["TMPDIR"]).mkdir()
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-I", "-S", "-c", LAUNCH, str(os.getpid()), *words],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                **options,
            )

    def is_healthy(self) -> bool:
        """Run the service's health check."""
        assert self.process.poll() is None, self.log.read_text()
        kind, *words = self.service["healthcheck"]["test"]
        shell = ["sh", "-c"] if kind == "CMD-SHELL" else []
        if self.execute(*shell, *words).returncode == 0:
            return True
        time.sleep(_PROBE_PAUSE)
        return False

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        """Signal the first process, and then kill what it has left, as the kernel would."""
        if self.process is None:
            return
        process, self.process = self.process, None
        process.send_signal(how)
        try:
            process.wait(TIMEOUT)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        assert how == signal.SIGKILL or process.returncode in (0, -how), self.log.read_text()


class Project:
    """Performs the commands that an operator types in the example's directory."""

    def __init__(self, top: Path, postgres: Postgres) -> None:
        self.directory = copy_example(top)
        self.volumes = top / "volumes"
        self.ports = {port: free_port() for port in ("7443", "7480", "8000")}
        self.ports["5432"] = postgres.port
        self.clock: dict[str, str] = {}
        """The variables that give new processes another date."""
        self.release: dict[str, str] = {}
        """The variables that make new processes run an earlier release."""
        self.services: dict[str, Any] = {}
        self.containers: dict[str, list[Container]] = {}
        self._top = top
        self._has_database = False

    def type(self, line: str) -> str:
        """Perform a line's commands, which must succeed, and return their output."""
        if _SERVICE_NAMES in line:
            line = line.replace(_SERVICE_NAMES, f"printf '%s\\n' {shlex.join(self.services)}")
            line = subprocess.check_output(["sh", "-c", f"echo {line}"], text=True)
        return "".join(self._perform(command) for command in line.split(" && "))

    def follow(self, heading: str) -> str:
        """Perform the commands of a section of the manual, and return their output."""
        return "".join(self.type(line) for line in commands(PAGE, heading))

    def set_day(self, day: int) -> None:
        """Put the clock of every later process ahead."""
        self.clock = faketime_variables(self.directory) | {"FAKETIME": f"+{day}d"}

    def edit(self, file: str, old: str, new: str) -> None:
        """Replace a text that occurs once in one of the example's files."""
        path = self.directory / file
        assert path.read_text().count(old) == 1, old
        path.write_text(path.read_text().replace(old, new))

    def order(self, count: int) -> None:
        self.type(f"curl --request POST 'http://127.0.0.1:8000/orders?item=[1-{count}]'")

    def assert_billed_once(self, count: int) -> None:
        def billed() -> list[int]:
            invoices = json.loads(self.type("curl http://127.0.0.1:8000/invoices"))
            return [each["order"] for each in invoices]

        until(lambda: len(billed()) >= count, f"{count} invoices")
        assert billed() == list(range(1, count + 1))

    def _perform(self, line: str) -> str:
        match shlex.split(line):
            case ["docker", "compose", *words]:
                return self._compose(words) or ""
            case ["./make-secrets"]:
                subprocess.run([self.directory / "make-secrets"], check=True)
                self.services = services_of(self.directory)
                return ""
            case _:
                line = line.replace("curl ", "curl --fail --silent --noproxy '*' ")
                line = line.replace(":8000/", f":{self.ports['8000']}/")
                return subprocess.check_output(["sh", "-c", line], cwd=self.directory, text=True)

    def _compose(self, words: list[str]) -> str | None:
        match [word for word in words if word != "--build"]:
            case ["up", "--detach", "--wait", *names]:
                self.services = services_of(self.directory)
                self._start(*names or self.services)
                # The broker's failing check is slow, and the others wait for the broker anyway.
                started = [each for each in self._replicas(*self.containers) if each.process]
                for container in reversed(started):
                    until(container.is_healthy, f"{container.service['command']} is healthy")
            case ["start", *names]:
                self._start(*names)
            case ["restart", "--no-deps", *names]:
                for container in self._replicas(*names):
                    container.stop()
                    container.start()
            case ["stop", *names]:
                for container in self._replicas(*names or self.containers):
                    container.stop()
            case ["down", *options]:
                self._down(with_volumes=options == ["--volumes"])
            case ["exec", "-T", "db", *command, "<" | ">" as redirection, file]:
                with (self.directory / file).open("rb" if redirection == "<" else "wb") as stream:
                    self._in_database(command, stream)
            case ["exec", "-T", "db", *command]:
                self._in_database(command)
            case ["exec", name, *command]:
                return _output_of(self.containers[name][0].execute(*command))
            case ["run", "--rm", "--volume", volume, name, *command]:
                source, target, *_ = volume.split(":")
                mount = {"type": "bind", "source": source, "target": target}
                return _output_of(self.run(name, command, mount))
            case ["run", "--rm", name, *command]:
                return _output_of(self.run(name, command))
            case _:
                raise AssertionError(f"the test doesn't know the command {words}")
        return None

    def run(self, name: str, command: list[str], *mounts: Any) -> subprocess.CompletedProcess[str]:
        """Run a command in a new container of a service. Without a command, run the service's."""
        container = Container(self, name, self._top / f"{name}-run", *mounts)
        entry_point = container.service.get("entrypoint") or ()
        return container.execute(*entry_point, *command or container.service["command"])

    def kill(self) -> None:
        """End all processes at once."""
        for container in self._replicas(*self.containers):
            container.stop(signal.SIGKILL)

    def _replicas(self, *names: str) -> list[Container]:
        return [container for name in names for container in self.containers[name]]

    def _with_dependencies(self, *names: str) -> list[str]:
        """Return the services in the order in which they start."""
        order = []
        for name in names:
            order += [*self._with_dependencies(*self.services[name].get("depends_on", ())), name]
        return list(dict.fromkeys(order))

    def _start(self, *names: str) -> None:
        for name in self._with_dependencies(*names):
            service = self.services[name]
            if name == "db":
                self._make_database()
            elif service["restart"] == "no":
                _output_of(self.run(name, []))
            else:
                count = service.get("deploy", {}).get("replicas", 1)
                if name not in self.containers:
                    roots = [self._top / f"{name}-{number}" for number in range(count)]
                    self.containers[name] = [Container(self, name, root) for root in roots]
                for container in self.containers[name]:
                    container.start()

    def _down(self, *, with_volumes: bool) -> None:
        for container in reversed(self._replicas(*self.containers)):
            container.stop()
        self.containers.clear()
        if with_volumes:
            shutil.rmtree(self.volumes)
            self._psql("--command", "DROP DATABASE shop (FORCE)")
            self._psql("--command", "DROP ROLE shop, postgres")
            self._has_database = False

    def _make_database(self) -> None:
        """Run the scripts that PostgreSQL's image runs at its first start."""
        if not self._has_database:
            self._psql("--command", "CREATE ROLE postgres")
            for mount in self.services["db"]["volumes"]:
                if mount["target"].startswith("/docker-entrypoint-initdb.d/"):
                    self._psql("--file", mount["source"])
            self._has_database = True

    def _psql(self, *words: str) -> None:
        command = ["psql", "--username", USER, "--set", "ON_ERROR_STOP=1", *words, "postgres"]
        self._in_database(command, password=PASSWORD)

    def _in_database(
        self, words: list[str], file: IO[bytes] | None = None, password: str = ""
    ) -> None:
        variables = self.services["db"]["environment"]
        if words[1:3] == ["--username", "postgres"]:  # the test's superuser has another name
            words, password = [*words[:2], USER, *words[3:]], PASSWORD
        # The image trusts its own Unix socket, but the test's server asks for a password.
        login = {"PGPASSWORD": password or variables["SHOP_PASSWORD"]}
        server = {"PGHOST": "127.0.0.1", "PGPORT": str(self.ports["5432"])}
        server["PGDATABASE"] = "postgres"
        subprocess.run(
            [required_binaries() / words[0], *words[1:]],
            env=variables | login | server,
            stdin=file if file and file.readable() else subprocess.DEVNULL,
            stdout=file if file and file.writable() else None,
            timeout=TIMEOUT,
            check=True,
        )


def private_keys(directory: Path) -> set[bytes]:
    """Return the contents of all files with a private key below `directory`."""
    contents = (path.read_bytes() for path in directory.rglob("*") if path.is_file())
    return {each for each in contents if b"PRIVATE KEY" in each}


def _output_of(done: subprocess.CompletedProcess[str]) -> str:
    assert done.returncode == 0, f"{done.args}:\n{done.stdout}{done.stderr}"
    return done.stdout
