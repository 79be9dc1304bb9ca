"""Runs two servers on a three-node RabbitMQ cluster, all on this machine.

The demo, the benchmark and the fault tests use this.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from typing import Final

import ciphermq
from ciphermq._common.installed import needing
from ciphermq._common.presence import exists
from ciphermq.client.connecting import ConnectContext
from ciphermq.errors import Unfinished, UsageError
from ciphermq.testing import rabbitmq
from ciphermq.testing.postgres import USER, PostgresServer, binaries
from ciphermq.testing.processes import HERE, CommandProcess, Place, TemporaryDeployment, free_port
from ciphermq.testing.rabbitmq import RabbitNode

SENDER: Final = "alice"
RECEIVER: Final = "bob"
NODES: Final = ("one", "two", "three")
SERVERS: Final = 2
_WAIT: Final = 30.0
_SEND_TIMEOUT: Final = 600.0


class LocalCluster:
    """RabbitMQ nodes, a PostgreSQL server, and two CipherMQ servers that use them."""

    def __init__(
        self,
        directory: Path,
        stack: ExitStack,
        *,
        nodes: int = len(NODES),
        clients: Sequence[str] = (SENDER, RECEIVER),
        places: Mapping[str, Place] | None = None,
        settings: Mapping[str, str] | None = None,
        prefix: Path | None = None,
        server_module: str = "ciphermq",
    ) -> None:
        """Start all processes in `directory`, and wait until they are ready. `stack` stops them.

        `places` says on which host address each node (see `NODES`) and server (see `server_name`)
        runs, if not on the default one. `settings` are added to the nodes' configuration. `prefix`
        is the installation directory of a RabbitMQ other than Debian's. `server_module` is the
        module that runs the servers' command.

        Raises `UsageError` if RabbitMQ, PostgreSQL or a package is not installed.
        """
        self._server_module = server_module
        programs = _required_binaries()
        places = places or {}

        def launch(name: str, beside: RabbitNode | None = None) -> RabbitNode:
            node = RabbitNode(
                directory / name,
                name,
                beside=beside,
                settings=settings,
                place=places.get(name, HERE),
                prefix=prefix,
            )
            stack.callback(node.stop)
            node.launch()
            return node

        first = launch(NODES[0])
        database = stack.enter_context(PostgresServer(programs))
        self._places = [places.get(server_name(number), HERE) for number in range(SERVERS)]
        ports = [free_port() for _ in range(SERVERS)]
        addresses = [
            f"{place.address}:{port}" for place, port in zip(self._places, ports, strict=True)
        ]
        self.stage = stack.enter_context(
            TemporaryDeployment(
                directory / "stage",
                clients,
                port=ports[0],
                hosts=sorted({place.address for place in self._places} - {HERE.address}),
            )
        )
        first.wait_until_ready()  # the other nodes join this one
        self.nodes = [first, *(launch(name, first) for name in NODES[1:nodes])]
        for node in self.nodes:
            node.wait_until_ready()
        self.url = f"cmq://{','.join(addresses)}"
        shared = {
            "CIPHERMQ_ENGINE__KIND": "rabbitmq",
            "CIPHERMQ_ENGINE__ADDRESSES": ",".join(
                f"{node.place.address}:{node.port}" for node in self.nodes
            ),
            # A node on a simulated host has an address outside loopback, but is on this machine.
            "CIPHERMQ_ENGINE__TLS": "false",
            "CIPHERMQ_ENGINE__USER": rabbitmq.USER,
            "CIPHERMQ_ENGINE__PASSWORD": first.password,
            # Connect through PostgreSQL's Unix socket. A server may run on a simulated host with
            # its own address, and can reach the socket from there too.
            "CIPHERMQ_DATABASE__HOST": str(database.directory),
            "CIPHERMQ_DATABASE__PORT": str(database.port),
            "CIPHERMQ_DATABASE__USER": USER,
            "CIPHERMQ_DATABASE__PASSWORD": database.password,
            "CIPHERMQ_DATABASE__DBNAME": "postgres",
        }
        self._settings = [
            {
                **shared,
                "CIPHERMQ_SERVER__ADDRESS": address,
                "CIPHERMQ_STORAGE__DIRECTORY": str(directory / f"data-{number}"),
            }
            for number, address in enumerate(addresses, 1)
        ]
        self.servers: dict[int, CommandProcess] = {}
        for number in range(SERVERS):
            self.start_server(number)

    def start_server(self, number: int) -> None:
        """Start server 0 or 1, and wait until it is ready."""
        self.servers[number] = self.stage.broker(
            self._settings[number],
            name=server_name(number),
            place=self._places[number],
            module=self._server_module,
        )

    def kill_server(self, number: int) -> None:
        """Kill a server with SIGKILL. Its clients fail over to the other server."""
        self.servers[number].kill()

    def kill_node(self, number: int) -> None:
        """Kill a node with SIGKILL, after waiting until every queue has a quorum without it."""
        node = self.nodes[number]
        self.wait_until_spare(node)
        node.kill()

    def wait_until_spare(self, node: RabbitNode, timeout: float = _WAIT) -> None:
        """Wait until every queue has a quorum without this node."""
        deadline = time.monotonic() + timeout
        while not self.is_spare(node):
            if time.monotonic() > deadline:
                raise Unfinished(f"queues still need node {node.name} after {timeout:g} s")
            time.sleep(0.1)

    def is_spare(self, node: RabbitNode) -> bool:
        """Return whether this node is running, and every queue has a quorum without it."""
        try:
            node.api("GET", "health/checks/node-is-quorum-critical")
        except Unfinished, OSError:  # `Unfinished` means that a queue still needs the node
            return False
        return True

    def client(self, name: str) -> ConnectContext:
        """Connect the client `name` to either of the servers."""
        identity = self.stage.deployment.identity(name)
        return ciphermq.connect(
            self.url, identity=identity, passphrase="", wait=_WAIT, send_timeout=_SEND_TIMEOUT
        )


def server_name(number: int) -> str:
    """Return the name of server 0 or 1."""
    return f"server-{number + 1}"


def _required_binaries() -> Path:
    """Return the directory of PostgreSQL's programs.

    Raises an error if anything that a cluster needs is not installed.
    """
    programs = binaries()
    missing = []
    if not exists(rabbitmq.SERVER) or shutil.which("epmd") is None:
        missing.append("rabbitmq-server")
    if programs is None:
        missing.append("postgresql")
    if missing or programs is None:
        raise UsageError(
            "a cluster needs RabbitMQ and PostgreSQL on this machine. Install what is missing "
            f"(Debian: apt install {' '.join(missing)})"
        )
    with needing("a server on RabbitMQ"):
        import_module("aiormq")
    return programs
