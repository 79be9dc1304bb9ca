"""The process that starts RabbitMQ nodes for a whole test run, and ends them with the run.

One supervisor serves all the workers of a run, so that a node is started once (four seconds of one
core), not once a worker::

    python -m support.rabbit.rabbitmq_supervisor DIRECTORY PID

It listens on ``DIRECTORY/supervisor``, and reads one line of JSON from each connection. ``{"do":
"start", "name": "blue"}`` is answered with the node's addresses, ``{"do": "kill", "name": "blue"}``
with a plain confirmation, and any failure with ``{"error": …}``. A node that was killed restarts
with the same ports and data. ``"do": "wipe"`` kills the node and deletes its data.

Nothing outlives the process PID: a pidfd reports its end, even after SIGKILL. Nothing outlives the
supervisor either: nodes and their port mappers ask the kernel for a SIGKILL when their parent dies.
The supervisor also reaps the processes that they start (Erlang's helpers for ports and for names),
because these are its descendants.
"""

from __future__ import annotations

import base64
import contextlib
import ctypes
import http.client
import json
import os
import secrets
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, Final

from ciphermq.testing.processes import descendants, free_port
from support.security.certificates import Certificates
from support.waiting import scaled

SERVER: Final = Path("/usr/lib/rabbitmq/bin/rabbitmq-server")
USER: Final = "tester"
NEWER: Final = "newer"
"""The name of the node that runs another RabbitMQ (`support.rabbit.newer_rabbitmq`)."""

_START_TIMEOUT = scaled(100)
_ATTEMPTS = 3

# prctl(PR_SET_PDEATHSIG, SIGKILL), then become the command.
_LAUNCH = """\
import ctypes, os, sys
ctypes.CDLL(None).prctl(1, 9)
os.getppid() == int(sys.argv[1]) or sys.exit("its parent is gone")
os.execvp(sys.argv[2], sys.argv[2:])
"""
_PR_SET_CHILD_SUBREAPER = 36
_SYS_PIDFD_OPEN = 434

# Runs a command inside another Debian's folder $0, with the node's folder $1 at its usual path.
_INSIDE = """\
mount --rbind /proc "$0/proc" && mount --rbind /dev "$0/dev" && mkdir -p "$0$1" &&
mount --bind "$1" "$0$1" && exec /usr/sbin/chroot "$0" "${@:2}"
"""

# One scheduler of each kind, bound to no core: two nodes and the tests share two cores.
_VM = "+S 1:1 +SDcpu 1:1 +SDio 2 -kernel inet_dist_use_interface {127,0,0,1}"


class Stopped(Exception):
    """The run that the supervisor works for is over."""


class Watch:
    """Watches whether the test run is still alive."""

    def __init__(self, pid: int) -> None:
        # conda-forge builds Python for older kernels, so its `os` has no `pidfd_open`.
        self.descriptor = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
        if self.descriptor < 0:
            raise OSError(ctypes.get_errno(), f"can't watch the process {pid}")

    def wait(self, seconds: float) -> None:
        """Sleep. Raises `Stopped` when the run ends."""
        if select.select([self.descriptor], [], [], seconds)[0]:
            raise Stopped


class Node:
    """One RabbitMQ node in a directory of its own."""

    def __init__(self, name: str, directory: Path, certificates: Certificates) -> None:
        self.name = name
        self.directory = directory
        self._certificates = certificates
        self._password = secrets.token_urlsafe(12)
        self._cookie = secrets.token_hex(16)
        self._mapper: subprocess.Popen[bytes] | None = None
        self._server: subprocess.Popen[bytes] | None = None
        self._choose_ports()

    def _choose_ports(self) -> None:
        self.port, self.tls_port, self.management, self.distribution, self.epmd = (
            free_port() for _ in range(5)
        )

    def address(self) -> dict[str, Any]:
        """Return what a test needs to know about the node."""
        return {
            "name": self.name,
            "port": self.port,
            "tls_port": self.tls_port,
            "management": self.management,
            "distribution": self.distribution,
            "cookie": self._cookie,
            "user": USER,
            "password": self._password,
            "ca_file": str(self._certificates.authority.path / "ca.crt"),
            "certificate": str(self._certificates.path("server", "crt")),
            "key": str(self._certificates.path("server", "key")),
            "directory": str(self.directory),
        }

    # --- files ----------------------------------------------------------------------------------

    def _write(self) -> None:
        for folder in ("home", "data", "log"):
            (self.directory / folder).mkdir(parents=True, exist_ok=True)
        cookie = self.directory / "home" / ".erlang.cookie"
        if not cookie.exists():
            cookie.write_text(self._cookie)
            cookie.chmod(0o400)
        (self.directory / "enabled_plugins").write_text("[rabbitmq_management].\n")
        certificates = self._certificates
        settings = {
            "listeners.tcp.1": f"127.0.0.1:{self.port}",
            "listeners.ssl.1": f"127.0.0.1:{self.tls_port}",
            "ssl_options.cacertfile": certificates.authority.path / "ca.crt",
            "ssl_options.certfile": certificates.path("server", "crt"),
            "ssl_options.keyfile": certificates.path("server", "key"),
            "ssl_options.verify": "verify_none",
            "management.tcp.ip": "127.0.0.1",
            "management.tcp.port": self.management,
            "default_user": USER,
            "default_pass": self._password,
            # A bound that no test comes near by itself, on any machine.
            "vm_memory_high_watermark.absolute": "2GB",
            "disk_free_limit.absolute": "1MB",
            "log.file.level": "info",
        }
        text = "".join(f"{name} = {value}\n" for name, value in settings.items())
        (self.directory / "rabbitmq.conf").write_text(text)

    def _environment(self) -> dict[str, str]:
        here = self.directory
        other = self._other()
        # A newer Debian's programs run only inside of its folder.
        of_conda = other is not None and (other / "conda-meta").exists()
        return {
            "PATH": f"{other}/bin:{os.defpath}" if of_conda else os.defpath,
            "LC_ALL": "C.UTF-8",
            "HOME": str(here / "home"),
            "ERL_EPMD_PORT": str(self.epmd),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "RABBITMQ_CONF_ENV_FILE": os.devnull,
            "RABBITMQ_NODENAME": f"{self.name}@localhost",
            "RABBITMQ_DIST_PORT": str(self.distribution),
            "RABBITMQ_MNESIA_BASE": str(here / "data"),
            "RABBITMQ_LOG_BASE": str(here / "log"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(here / "enabled_plugins"),
            "RABBITMQ_CONFIG_FILE": str(here / "rabbitmq.conf"),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(here / "advanced.config"),
            "RABBITMQ_SCHEDULER_BIND_TYPE": "u",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": _VM,
            # This makes the start script exec the server instead of supervising it.
            "RUNNING_UNDER_SYSTEMD": "true",
        }

    def _launch(self, *command: str) -> subprocess.Popen[bytes]:
        with (self.directory / "output").open("ab") as output:
            return subprocess.Popen(
                [sys.executable, "-I", "-S", "-c", _LAUNCH, str(os.getpid()), *command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                cwd=self.directory,
                env=self._environment(),
                start_new_session=True,
            )

    # --- life -----------------------------------------------------------------------------------

    def start(self, watch: Watch) -> None:
        """Start the node, and wait until it serves. At its first start, a node chooses other ports
        if another process has taken one of them meanwhile."""
        if self._server is not None and self._server.poll() is None:
            return
        fresh = self._server is None
        for attempts_left in reversed(range(_ATTEMPTS)):
            try:
                self._start(watch)
                break
            except RuntimeError:
                self.kill()
                if not (fresh and attempts_left):
                    raise
                shutil.rmtree(self.directory)
                self._choose_ports()

    def _start(self, watch: Watch) -> None:
        self._write()
        if self._mapper is None:
            self._mapper = self._launch("epmd", "-port", str(self.epmd), "-address", "127.0.0.1")
        self._server = self._launch(*self._command())
        deadline = time.monotonic() + _START_TIMEOUT
        while not self._serves():
            if self._server.poll() is not None or time.monotonic() > deadline:
                ended = self._server.returncode
                raise RuntimeError(
                    f"RabbitMQ does not serve (exit code {ended}):\n{self._log_tails()}"
                )
            watch.wait(0.1)

    def _other(self) -> Path | None:
        """Return the folder of this node's own RabbitMQ, or None if it runs the installed one."""
        root = os.environ.get("NEWER_RABBITMQ" if self.name == NEWER else "TESTED_RABBITMQ")
        return Path(root) if root else None

    def _command(self) -> list[str]:
        root = self._other()
        if root is None:
            return [str(SERVER)]
        if (own := root / "lib" / "rabbitmq" / "sbin" / SERVER.name).exists():  # conda-forge's
            return [str(own)]
        # Certificates are beside the node's folder.
        here = str(self.directory.parent)
        return ["unshare", "--mount", "bash", "-c", _INSIDE, str(root), here, str(SERVER)]

    def _serves(self) -> bool:
        """Whether the node reports that both of its AMQP ports are open."""
        login = base64.b64encode(f"{USER}:{self._password}".encode()).decode()
        connection = http.client.HTTPConnection("127.0.0.1", self.management, timeout=20)
        try:
            for port in (self.port, self.tls_port):
                path = f"/api/health/checks/port-listener/{port}"
                connection.request("GET", path, headers={"Authorization": f"Basic {login}"})
                answer = connection.getresponse()
                answer.read()
                if answer.status != http.HTTPStatus.OK:
                    return False
        except OSError, http.client.HTTPException:
            return False
        finally:
            connection.close()
        return True

    def _log_tails(self) -> str:
        logs = [self.directory / "output", *(self.directory / "log").glob("*.log")]
        return "\n".join(
            f"{log.name}: …{log.read_text(errors='replace')[-2000:]}"
            for log in logs
            if log.exists()
        )

    def kill(self) -> None:
        """Send SIGKILL to the server and the processes that it has started. Its data is kept."""
        if self._server is not None:
            helpers = descendants(self._server.pid)
            self._server.kill()
            self._server.wait()
            for pid in helpers:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def wipe(self) -> None:
        """Kill the server and delete its data. The node keeps its ports and its password."""
        self.kill()
        shutil.rmtree(self.directory / "data")

    def stop(self) -> None:
        """End it and its port mapper for good."""
        self.kill()
        if self._mapper is not None:
            self._mapper.kill()
            self._mapper.wait()


class Supervisor:
    """The nodes of a run, by name."""

    def __init__(self, directory: Path, watch: Watch) -> None:
        self._directory = directory
        self._watch = watch
        self._certificates = Certificates(directory)
        self._nodes: dict[str, Node] = {}

    def answer(self, request: dict[str, str]) -> dict[str, Any]:
        """Do what a test asks for."""
        name = request["name"]
        if name not in self._nodes:
            self._nodes[name] = Node(name, self._directory / name, self._certificates)
        node = self._nodes[name]
        actions = {"start": lambda: node.start(self._watch), "kill": node.kill, "wipe": node.wipe}
        try:
            actions[request["do"]]()
        except RuntimeError as error:
            return {"error": str(error)}
        return node.address()

    def serve(self) -> None:
        """Answer requests until the test run ends."""
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(self._directory / "supervisor"))
            listener.listen(16)
            sources: list[Any] = [listener, self._watch.descriptor]
            while True:
                ready, _, _ = select.select(sources, [], [])
                if self._watch.descriptor in ready:
                    return
                connection, _ = listener.accept()
                with connection, connection.makefile("rw") as stream:
                    json.dump(self.answer(json.loads(stream.readline())), stream)

    def stop(self) -> None:
        """End all nodes, and wait for whatever they leave behind."""
        for node in self._nodes.values():
            node.stop()
        with contextlib.suppress(ChildProcessError):
            while True:
                os.wait()


def main(directory: Path, pid: int) -> None:
    """Keep nodes in `directory` until the process `pid` ends."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)
    # If this fails, the directory stays, because the tests report the log that is in it.
    supervisor = Supervisor(directory, Watch(pid))
    try:
        try:
            with contextlib.suppress(Stopped):
                supervisor.serve()
        finally:
            supervisor.stop()
    finally:
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
