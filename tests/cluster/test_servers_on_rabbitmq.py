"""Two real servers on one RabbitMQ: clients go on at the other one when theirs is killed."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path

import pytest

import ciphermq
from ciphermq.client.client import Client
from ciphermq.client.connecting import ConnectContext
from ciphermq.errors import UnknownReceiver, Unroutable
from ciphermq.testing.processes import CommandProcess, TemporaryDeployment, free_port
from support.postgres import PASSWORD, USER, Postgres, required_binaries
from support.rabbitmq import Node, Vhost, blue, rabbitmq, rabbitmq_shared

__all__ = ["blue", "rabbitmq", "rabbitmq_shared"]

pytestmark = pytest.mark.crash

MESSAGES = 300


class Servers:
    """Processes that share the queues of one virtual host, each at its own port."""

    def __init__(
        self,
        stage: TemporaryDeployment,
        vhost: Vhost,
        database: Postgres,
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
            "CIPHERMQ_DATABASE__DBNAME": "postgres",
        }

    def start(self, number: int, source: Path | None = None) -> None:
        """Start one of them, and return when it serves. `source`: the code of a release."""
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
        return ciphermq.connect(url, identity=self.stage.deployment.identity(name), wait=20.0)


@pytest.fixture
def servers(tmp_path: Path, blue: Node, request: pytest.FixtureRequest) -> Iterator[Servers]:
    """Two servers; a parameter has further settings."""
    with ExitStack() as stack:
        vhost = stack.enter_context(blue.vhost())
        database = stack.enter_context(Postgres(required_binaries()))
        stage = stack.enter_context(
            TemporaryDeployment(tmp_path / "stage", ["alice", "bob"], port=free_port())
        )
        found = Servers(stage, vhost, database, getattr(request, "param", {}))
        for number in (0, 1):
            found.start(number)
        yield found


async def received(client: Client, inbox: ciphermq.Inbox, count: int) -> list[str]:
    """What comes out of an Inbox, until there are `count` messages."""
    found: list[str] = []
    async with asyncio.timeout(240), client.receiver(inbox=inbox) as messages:
        async for message in messages:
            with inbox.transaction(message):
                found.append(message.text)
            if len(found) == count:
                break
    return found


async def test_clients_go_on_at_the_other_server(servers: Servers, tmp_path: Path) -> None:
    sent = [f"message {number}" for number in range(MESSAGES)]
    async with servers.client("bob") as bob, servers.client("alice") as alice:
        await bob.register_key()
        with ciphermq.Inbox(tmp_path / "inbox") as inbox:
            receiving = asyncio.create_task(received(bob, inbox, MESSAGES))
            sender = alice.sender("bob")
            for number, text in enumerate(sent):
                await sender.send(text)
                if number in {100, 200}:
                    victim = number // 100 - 1
                    servers.running[victim].kill()
                    await asyncio.to_thread(servers.start, victim)
            found = await receiving
    assert sorted(found) == sorted(sent)


async def test_a_group_is_known_at_every_server(servers: Servers) -> None:
    async with servers.client("alice", 0) as alice, servers.client("bob", 1) as bob:
        await bob.register_key()
        await alice.register_key()
        await alice.groups.create("alice/work", ["bob"])
        await alice.sender("alice/work").send("for any member")
        async with asyncio.timeout(60), bob.receiver("alice/work", limit=1) as messages:
            assert [message.text async for message in messages] == ["for any member"]
        assert await alice.groups.delete("alice/work") == 0
        async with asyncio.timeout(60):
            with pytest.raises((UnknownReceiver, Unroutable)):
                while True:  # the other server hears of it a moment later
                    await bob.sender("alice/work").send("for nobody")


async def test_a_server_of_the_latest_release_works_beside_a_new_one(
    servers: Servers, latest_release: Path
) -> None:
    """Each declares, changes and deletes what the other one uses."""
    config = servers.stage.deployment.config  # as the release's `init` writes it
    config.write_text(re.sub(r"(?m)^foreign_dead_letters .*", "", config.read_text()))
    servers.running[0].kill()
    await asyncio.to_thread(servers.start, 0, latest_release)
    async with asyncio.timeout(200):
        for old, (here, there) in ((True, (0, 1)), (False, (1, 0))):
            async with servers.client("alice", here) as alice, servers.client("bob", there) as bob:
                await bob.register_key()
                await alice.register_key()
                async with servers.client("admin", here) as admin:
                    version = (await admin.status())["server"]["version"]
                assert (version != ciphermq.__version__) == old
                group, queue = f"alice/work{here}", f"bob.jobs{here}"
                await alice.groups.create(group, ["bob"])
                await bob.declare_queue(queue)
                async with servers.client("bob", here) as other_bob:
                    await other_bob.declare_queue(queue)
                await alice.sender("bob").send(f"delayed {here}", delay=1)
                await alice.sender(group).send("for any member")
                await alice.sender("bob", queue=queue).send("a job")
                expected = {"bob": f"delayed {here}", group: "for any member", queue: "a job"}
                for name, text in expected.items():
                    async with bob.receiver(name) as messages:
                        async for message in messages:  # a duplicate may come first
                            if message.text == text:
                                break
                await bob.delete_queue(queue)
                with pytest.raises(Unroutable):
                    while True:  # the other server hears of it a moment later
                        await alice.sender("bob", queue=queue).send("for nobody")
