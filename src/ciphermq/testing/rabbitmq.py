"""Runs RabbitMQ nodes from Debian's package, each in its own directory, for demos and benchmarks.

A node listens on one address only, by default on loopback, and ends with the program that started
it.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Self
from urllib.parse import quote

from ciphermq._common.linux_only import refuse_on_windows
from ciphermq._common.presence import exists
from ciphermq.errors import Unfinished, UsageError
from ciphermq.testing.processes import HERE, LAUNCH, Place, descendants, free_port, kill_and_wait

SERVER: Final = Path("/usr/lib/rabbitmq/bin/rabbitmq-server")
USER: Final = "demo"
_START_TIMEOUT: Final = 300.0
_END_TIMEOUT: Final = 60.0


class RabbitNode:
    """A RabbitMQ node, which runs for the duration of a `with` block."""

    def __init__(
        self,
        directory: Path,
        name: str = "rabbit",
        *,
        beside: RabbitNode | None = None,
        settings: Mapping[str, str] | None = None,
        place: Place = HERE,
        prefix: Path | None = None,
    ) -> None:
        """Prepare a node in `directory`, which must not exist yet.

        `beside` is a running node whose cluster this node joins. Each node needs its own directory
        and name. `settings` holds further lines for rabbitmq.conf. `prefix` is the installation of
        another RabbitMQ and its Erlang, to use instead of Debian's.

        Raises `UsageError` if RabbitMQ is not installed.
        """
        refuse_on_windows(__name__)
        if not exists(SERVER):
            raise UsageError(
                "RabbitMQ is not installed here: install it (Debian: apt install rabbitmq-server), "
                "or give the address of a running RabbitMQ"
            )
        self.name = name
        self.place = place
        self.prefix = prefix
        """The directory of the RabbitMQ installation to run, or None for Debian's. To upgrade the
        node, change this attribute before the next start.
        """
        self.port, self.management, self._distribution = (free_port() for _ in range(3))
        self._beside = beside
        self._settings = dict(settings or {})
        if beside is None:
            self.password, self._cookie = secrets.token_urlsafe(12), secrets.token_hex(16)
            self._mapper_port = free_port()
        else:
            self.password, self._cookie = beside.password, beside._cookie  # noqa: SLF001
            self._mapper_port = beside._mapper_port  # noqa: SLF001
        self._directory = directory
        self._processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def erlang_name(self) -> str:
        """The node's name in the cluster."""
        return f"{self.name}@{'localhost' if self.place is HERE else self.place.address}"

    def url(self, vhost: str = "/", port: int | None = None) -> str:
        """Return the node's URL. With `port`, return the URL of a proxy that listens there."""
        login = f"{USER}:{self.password}"
        where = f"{self.place.address}:{port or self.port}"
        return f"amqp://{login}@{where}/{quote(vhost, safe='')}"

    def api(self, method: str, path: str, body: object = None) -> Any:
        """Call the node's management API at ``/api/PATH``, and return the answer."""
        connection = http.client.HTTPConnection(self.place.address, self.management, timeout=20)
        login = base64.b64encode(f"{USER}:{self.password}".encode()).decode()
        headers = {"Authorization": f"Basic {login}", "Content-Type": "application/json"}
        with contextlib.closing(connection):
            connection.request(method, f"/api/{path}", json.dumps(body), headers)
            answer = connection.getresponse()
            data = answer.read()
        if answer.status >= http.HTTPStatus.BAD_REQUEST:
            raise Unfinished(f"RabbitMQ answers {answer.status} to {path}: {data[:200]!r}")
        return json.loads(data) if data else None

    def start(self) -> None:
        """Start the node, and return when it accepts connections.

        The kernel kills the node when the calling thread ends.
        """
        self.launch()
        self.wait_until_ready()

    def launch(self) -> None:
        """Start the node without waiting for it, so that several nodes can start at once."""
        self._write_files()
        if not self._processes and (self._beside is None or self.place is not self._beside.place):
            self._launch("epmd", "-port", str(self._mapper_port), "-address", self.place.address)
        own = self.prefix and self.prefix / "lib" / "rabbitmq" / "sbin" / SERVER.name
        self._launch(str(own or SERVER))

    def wait_until_ready(self) -> None:
        """Wait until the node accepts connections."""
        server = self._processes[-1]
        deadline = time.monotonic() + _START_TIMEOUT
        while not self._serves():
            if server.poll() is not None or time.monotonic() > deadline:
                output = (self._directory / "output").read_text(errors="replace")
                raise Unfinished(f"RabbitMQ does not start:\n{output[-2000:]}")
            time.sleep(0.1)

    def kill(self) -> None:
        """Kill the server and its descendants with SIGKILL. `start` restarts the server."""
        process = self._processes.pop()
        # If the server has ended already, its pid may now belong to another process.
        started = descendants(process.pid) if process.poll() is None else []
        kill_and_wait(process)
        for pid in started:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def end(self) -> None:
        """Stop the server gracefully, as before an upgrade; `start` restarts it."""
        server = self._processes[-1]
        server.terminate()
        try:
            server.wait(_END_TIMEOUT)
        except subprocess.TimeoutExpired:
            raise Unfinished(f"{self.name} did not end within {_END_TIMEOUT:g} s") from None
        self._processes.pop()

    @property
    def running(self) -> bool:
        """Whether the node's process exists. It may not be accepting connections."""
        return bool(self._processes) and self._processes[-1].poll() is None

    @property
    def pid(self) -> int:
        """The server's process id. The start script replaces itself with the server."""
        return self._processes[-1].pid

    def stop(self) -> None:
        """Kill all of the node's processes, including its port mapper (epmd)."""
        while self._processes:
            self.kill()

    def _serves(self) -> bool:
        try:
            self.api("GET", f"health/checks/port-listener/{self.port}")
        except OSError, http.client.HTTPException, Unfinished:
            return False
        return True

    def _write_files(self) -> None:
        here = self._directory
        for folder in ("home", "data", "log"):
            (here / folder).mkdir(parents=True, exist_ok=True)
        cookie = here / "home" / ".erlang.cookie"
        if not exists(cookie):
            cookie.write_text(self._cookie)
            cookie.chmod(0o400)
        (here / "enabled_plugins").write_text("[rabbitmq_management].\n")
        settings = {
            "listeners.tcp.1": f"{self.place.address}:{self.port}",
            "management.tcp.ip": self.place.address,
            "management.tcp.port": self.management,
            "default_user": USER,
            "default_pass": self.password,
            "disk_free_limit.absolute": "50MB",
            **self._settings,
        }
        if self._beside is not None:
            nodes = "cluster_formation.classic_config.nodes"
            settings |= {
                "cluster_formation.peer_discovery_backend": "classic_config",
                f"{nodes}.1": self._beside.erlang_name,
                f"{nodes}.2": self.erlang_name,
            }
        text = "".join(f"{name} = {value}\n" for name, value in settings.items())
        (here / "rabbitmq.conf").write_text(text)
        (here / "rabbitmq.conf").chmod(0o600)

    def _launch(self, *command: str) -> subprocess.Popen[bytes]:
        here, address = self._directory, self.place.address
        interface = "{" + address.replace(".", ",") + "}"
        environment = {
            "PATH": f"{self.prefix}/bin:{os.defpath}" if self.prefix else os.defpath,
            "LC_ALL": "C.UTF-8",
            "HOME": str(here / "home"),
            "ERL_EPMD_PORT": str(self._mapper_port),
            "ERL_EPMD_ADDRESS": address,
            "RABBITMQ_CONF_ENV_FILE": os.devnull,
            "RABBITMQ_NODENAME": self.erlang_name,
            "RABBITMQ_USE_LONGNAME": "false" if self.place is HERE else "true",
            "RABBITMQ_DIST_PORT": str(self._distribution),
            "RABBITMQ_MNESIA_BASE": str(here / "data"),
            "RABBITMQ_LOG_BASE": str(here / "log"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(here / "enabled_plugins"),
            "RABBITMQ_CONFIG_FILE": str(here / "rabbitmq.conf"),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(here / "advanced.config"),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": f"-kernel inet_dist_use_interface {interface}",
            # With this variable, the start script replaces itself with the server instead of
            # supervising it.
            "RUNNING_UNDER_SYSTEMD": "true",
        }
        with (here / "output").open("ab") as output:
            process = subprocess.Popen(  # noqa: S603 - our own command, no shell
                [
                    *(sys.executable, "-I", "-S", "-c", LAUNCH, str(os.getpid())),
                    *(*self.place.enter, *command),
                ],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                cwd=here,
                env=environment,
                start_new_session=True,
            )
        self._processes.append(process)
        return process
