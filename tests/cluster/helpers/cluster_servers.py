"""Two server processes on one virtual host and one database."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

import ciphermq
from ciphermq.client.connecting import ConnectContext
from ciphermq.server.settings import DatabaseSection
from ciphermq.testing.processes import CommandProcess, TemporaryDeployment, free_port
from support.rabbit.rabbitmq import Vhost
from support.sql.postgres import PASSWORD, USER
from support.waiting import TIMEOUT


class Servers:
    """Processes that share the queues of one virtual host, each at its own port."""

    def __init__(
        self,
        stage: TemporaryDeployment,
        vhost: Vhost,
        database: DatabaseSection,
        settings: Mapping[str, str],
    ) -> None:
        self.stage = stage
        self.ports = [stage.port, free_port()]
        self.url = "cmq://" + ",".join(f"localhost:{port}" for port in self.ports)
        self.running: dict[int, CommandProcess] = {}
        node = vhost.node
        self._settings = {
            **settings,
            "CIPHERMQ_ENGINE__KIND": "rabbitmq",
            "CIPHERMQ_ENGINE__ADDRESSES": f"127.0.0.1:{node.tls_port}",
            "CIPHERMQ_ENGINE__TLS": "true",
            "CIPHERMQ_ENGINE__CA_CERT_PATH": node.ca_file,
            "CIPHERMQ_ENGINE__VHOST": vhost.name,
            "CIPHERMQ_ENGINE__USER": node.user,
            "CIPHERMQ_ENGINE__PASSWORD": node.password,
            "CIPHERMQ_DATABASE__HOST": "127.0.0.1",
            "CIPHERMQ_DATABASE__PORT": str(database.port),
            "CIPHERMQ_DATABASE__USER": USER,
            "CIPHERMQ_DATABASE__PASSWORD": PASSWORD,
            "CIPHERMQ_DATABASE__DBNAME": database.dbname,
        }

    def start(self, number: int, source: Path | None = None) -> None:
        """Start one server, and wait until it serves. `source` is the code of a release."""
        self.running[number] = self.stage.broker(
            {
                **self._settings,
                **({"PYTHONPATH": str(source)} if source else {}),
                "CIPHERMQ_SERVER__ADDRESS": f"127.0.0.1:{self.ports[number]}",
                "CIPHERMQ_STORAGE__DIRECTORY": str(self.stage.directory / f"data-{number}"),
            }
        )

    def client(self, name: str, *numbers: int) -> ConnectContext:
        """Connect to one of them, or to any."""
        url = f"cmq://localhost:{self.ports[numbers[0]]}" if numbers else self.url
        return ciphermq.connect(url, identity=self.stage.deployment.identity(name), wait=TIMEOUT)


@pytest.fixture
def servers(
    tmp_path: Path, vhost: Vhost, database: DatabaseSection, request: pytest.FixtureRequest
) -> Iterator[Servers]:
    """Two servers. The fixture's parameter may give further settings."""
    with TemporaryDeployment(tmp_path / "stage", ["alice", "bob"], port=free_port()) as stage:
        found = Servers(stage, vhost, database, getattr(request, "param", {}))
        for number in (0, 1):
            found.start(number)
        yield found
