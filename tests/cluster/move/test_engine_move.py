"""`ciphermq engine move` on a real server, while clients send and receive."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import aiormq
import pytest

import ciphermq
from ciphermq.client.client import Client
from ciphermq.client.connecting import ConnectContext
from ciphermq.server.storage.move_note import MoveFile, MoveNote, MoveStep
from ciphermq.testing.processes import CommandProcess, TemporaryDeployment, free_port
from support.postgres import PASSWORD, USER, Postgres, required_binaries
from support.rabbitmq import Node, Vhost, blue, rabbitmq, rabbitmq_shared, wait_until

__all__ = ["blue", "rabbitmq", "rabbitmq_shared"]

pytestmark = pytest.mark.crash

WAIT = 100.0
KILL_DELAYS = (0.1, 0.0, 0.02, 0.005)
"""Seconds from a server's 100th moved message to its kill, so that kills hit different steps."""


class MovingServer:
    """A server whose configuration can name either engine."""

    def __init__(self, stage: TemporaryDeployment, vhost: Vhost, database: Postgres) -> None:
        self.stage = stage
        self.vhost = vhost
        self.journal = stage.deployment.server / "data" / "journal"
        self._embedded = (
            stage.deployment.config.read_text()
            .replace("# reserve_mb = 128.0", "reserve_mb = 1.0")
            .replace("# drain_seconds = 10.0", "drain_seconds = 2.0")
        )
        stage.deployment.config.write_text(self._embedded)
        node = vhost.node
        self._cluster = {
            "addresses": [f"127.0.0.1:{node.port}"],
            "vhost": vhost.name,
            "user": node.user,
            "password": node.password,
        }
        self._database = {
            "host": "127.0.0.1",
            "port": database.port,
            "user": USER,
            "password": PASSWORD,
            "dbname": "postgres",
        }
        self.note_file = MoveFile(self.journal.parent / "engine-move.json")
        self.process: CommandProcess

    def configure(self, kind: str, **changes: object) -> None:
        """Write the configuration for an engine; the server has read the former one."""

        def lines(values: dict[str, Any]) -> str:
            return "".join(f"{name} = {json.dumps(value)}\n" for name, value in values.items())

        cluster = lines({"kind": kind, **self._cluster, **changes})
        self.stage.deployment.config.write_text(
            self._embedded.replace("[engine]\n", f"[engine]\n{cluster}", 1)
            + f"\n[database]\n{lines(self._database)}"
        )

    def start(self) -> None:
        self.process = self.stage.broker()

    def start_interrupted(self, number: signal.Signals, delay: float = 0.0) -> None:
        """Start a server that gets the signal when it has moved from 100 to under 600 messages.

        Messages move up to 256 at a time, so the signal is due at 300 at the latest.
        """
        settings = {
            "PYTHONPATH": str(Path(__file__).with_name("interrupting")),
            "INTERRUPT_MOVE": f"{number.name} 100 {delay} 300",
        }
        config = str(self.stage.deployment.config)
        self.process = self.stage.start("broker", "server", "--config", config, settings=settings)

    def restart(self) -> None:
        """Kill it, and start it again."""
        self.process.kill()
        self.start()

    def move(self, *more: str) -> CommandProcess:
        """Run the command."""
        config = str(self.stage.deployment.config)
        return self.stage.start("move", "engine", "move", "--config", config, *more)

    def status(self) -> dict[str, Any]:
        asked = self.move("--status", "--json")
        assert asked.wait() == 0, asked.output
        found: dict[str, Any] = json.loads(asked.output)
        return found

    @property
    def note(self) -> MoveNote:
        """How far the move is, as the server has written it down."""
        note = self.note_file.read()
        assert note is not None
        return note

    def client(self, name: str) -> ConnectContext:
        identity = self.stage.deployment.identity(name)
        return ciphermq.connect(self.stage.url, identity=identity, wait=30.0)


@pytest.fixture
def server(tmp_path: Path, blue: Node) -> Iterator[MovingServer]:
    with ExitStack() as stack:
        vhost = stack.enter_context(blue.vhost())
        database = stack.enter_context(Postgres(required_binaries()))
        stage = stack.enter_context(
            TemporaryDeployment(tmp_path / "stage", ["alice", "bob"], port=free_port())
        )
        found = MovingServer(stage, vhost, database)
        found.start()
        yield found


class Traffic:
    """Numbers that senders of alice send to bob, each one after the other."""

    def __init__(self, alice: Client, bob: Client, directory: Path) -> None:
        self._alice = alice
        self._bob = bob
        self._inbox = directory / "inbox"
        self._stopping = False
        self.sent: Counter[str] = Counter()
        """How many each sender has sent."""
        self.received: dict[str, list[int]] = defaultdict(list)

    async def _send(self, name: str, count: int) -> None:
        sender = self._alice.sender("bob")
        while self.sent[name] < count and not self._stopping:
            await sender.send(f"{name} {self.sent[name]}")
            self.sent[name] += 1

    async def backlog(self, senders: int, count: int) -> None:
        """Send `count` batches of one message for each of so many senders."""
        await asyncio.gather(*(self._send(f"sender-{each}", count) for each in range(senders)))

    @asynccontextmanager
    async def sending(self) -> AsyncIterator[None]:
        """Send until the end of the block."""
        task = asyncio.create_task(self._send("steady", 10**9))
        try:
            yield
            self._stopping = True
            await asyncio.wait_for(task, WAIT)
        finally:
            task.cancel()

    async def receive(self, count: int) -> None:
        """Receive until there are so many in all. Each is a commit, which a busy disk slows."""
        async with asyncio.timeout(WAIT) as silence:
            with ciphermq.Inbox(self._inbox) as inbox:
                async with self._bob.receiver(inbox=inbox) as messages:
                    while sum(map(len, self.received.values())) < count:
                        message = await anext(messages)
                        silence.reschedule(asyncio.get_running_loop().time() + WAIT)
                        with inbox.transaction(message):
                            name, number = message.text.split()
                            self.received[name].append(int(number))

    async def receive_all(self, *, in_order: bool) -> None:
        """Receive the rest, and check that all came, each once."""
        await self.receive(self.sent.total())
        for name, count in self.sent.items():
            found = self.received[name]
            assert (found if in_order else sorted(found)) == list(range(count)), name


async def ended(process: CommandProcess, status: int = 0) -> str:
    assert await asyncio.to_thread(process.wait, WAIT) == status, process.output
    return process.output


async def test_queues_move_there_and_back_while_clients_go_on(
    server: MovingServer, tmp_path: Path
) -> None:
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        traffic = Traffic(alice, bob, tmp_path)
        await traffic.backlog(10, 20)
        async with traffic.sending():
            server.configure("rabbitmq")
            assert "all are there" in await ended(server.move())
            assert server.vhost.counts()["bob"] >= 200
            assert not list(server.journal.glob("segment-*"))
            await traffic.receive(100)
            server.configure("embedded")
            assert "The emptied queues stay in RabbitMQ" in await ended(server.move())
            assert server.vhost.counts()["bob"] == 0
        await traffic.receive_all(in_order=True)
    status = await asyncio.to_thread(server.status)
    assert (status["target"], status["step"], status["left"]) == ("embedded", "done", 0)


async def kill_while_it_moves(server: MovingServer) -> None:
    """Start the server again after each kill. Four servers can't move 2,500 messages."""
    for delay in (*KILL_DELAYS[1:], None):
        await ended(server.process, -signal.SIGKILL)
        assert server.note.step is MoveStep.MOVING
        if delay is None:
            await asyncio.to_thread(server.start)
        else:
            server.start_interrupted(signal.SIGKILL, delay)


@pytest.mark.long
@pytest.mark.timeout(580)
@pytest.mark.parametrize("receives", [False, True])
@pytest.mark.parametrize("back", [False, True])
async def test_a_killed_server_goes_on_with_the_move(
    server: MovingServer, tmp_path: Path, back: bool, receives: bool
) -> None:
    if back:
        server.configure("rabbitmq")
    server.process.stop()
    server.start_interrupted(signal.SIGKILL, KILL_DELAYS[0])
    await asyncio.to_thread(server.process.wait_for, "ciphermq ready on")
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        traffic = Traffic(alice, bob, tmp_path)
        await traffic.backlog(50, 50)
        async with traffic.sending():
            server.configure("embedded" if back else "rabbitmq")
            command = server.move()
            await asyncio.to_thread(server.process.wait_for, "the server starts again")
            receiving = asyncio.create_task(traffic.receive(2500 if receives else 0))
            await kill_while_it_moves(server)
            assert "all are there" in await ended(command)
            await receiving
        # What a killed server's client had, RabbitMQ may deliver after later messages.
        await traffic.receive_all(in_order=not receives)


@pytest.mark.long
@pytest.mark.timeout(580)
async def test_a_move_can_be_turned_round(server: MovingServer, tmp_path: Path) -> None:
    server.process.stop()
    server.start_interrupted(signal.SIGSTOP)
    await asyncio.to_thread(server.process.wait_for, "ciphermq ready on")
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        traffic = Traffic(alice, bob, tmp_path)
        await traffic.backlog(50, 50)
        async with traffic.sending():
            server.configure("rabbitmq")
            forth = server.move()
            async with asyncio.timeout(WAIT):
                while not os.waitid(os.P_PID, server.process.pid, os.WSTOPPED | os.WNOHANG):
                    await asyncio.sleep(0.01)
            assert server.note.left
            server.configure("embedded")
            back = server.move()
            async with asyncio.timeout(WAIT):
                while server.note.target != "embedded":
                    assert back.running, back.output
                    await asyncio.sleep(0.01)
            os.kill(server.process.pid, signal.SIGCONT)
            assert "all are there" in await ended(back)
            forth.kill()
        await traffic.receive_all(in_order=True)
    assert server.vhost.counts()["bob"] == 0


@pytest.mark.long
async def test_what_keeps_queues_from_moving_is_said_before_anything_changes(
    server: MovingServer,
) -> None:
    async with server.client("alice") as alice:
        await alice.declare_queue("work")
        server.configure("rabbitmq", password="wrong")
        assert "the log-in of the user" in await ended(server.move(), 1)
        server.configure("rabbitmq", addresses=["127.0.0.1:1"])
        assert "nothing listens there" in await ended(server.move(), 1)
        server.vhost.node.api("PUT", f"queues/{server.vhost.quoted}/work", {"durable": True})
        server.configure("rabbitmq")
        assert "queue 'work' exists in RabbitMQ with other settings" in await ended(
            server.move(), 3
        )
        assert await asyncio.to_thread(server.status) is None
        server.configure("embedded")
        assert "nothing is left to move" in await ended(server.move(), 3)
        assert server.process.running


@pytest.mark.long
async def test_a_server_that_cannot_start_with_the_other_engine_goes_on(
    server: MovingServer,
) -> None:
    """The cluster may have gone after the command's checks."""
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        await alice.sender("bob").send("before")
        server.configure("rabbitmq", addresses=["127.0.0.1:1"])
        server.note_file.write(MoveNote(target="rabbitmq"))
        async with asyncio.timeout(WAIT):
            while server.note.step is not MoveStep.REFUSED:
                await asyncio.sleep(0.05)
        assert "nothing listens there" in server.note.reason
        await alice.sender("bob").send("after")
        async with asyncio.timeout(WAIT), bob.receiver(limit=2) as messages:
            assert [message.text async for message in messages] == ["before", "after"]


@pytest.mark.long
async def test_a_server_with_the_other_engine_warns(server: MovingServer, tmp_path: Path) -> None:
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        await alice.sender("bob").send("left behind")
        server.configure("rabbitmq")
        await asyncio.to_thread(server.restart)
        pattern = "1 messages are still in the journal .* `ciphermq engine move`"
        await asyncio.to_thread(server.process.wait_for, pattern)
        assert "all are there" in await ended(server.move())
        async with asyncio.timeout(WAIT), bob.receiver(limit=1) as messages:
            assert [message.text async for message in messages] == ["left behind"]


@pytest.mark.long
async def test_what_turns_up_after_a_move_back_is_said_and_moves(server: MovingServer) -> None:
    server.configure("rabbitmq")
    server.process.stop()
    await asyncio.to_thread(server.start)
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        await alice.sender("bob").send("late")
        async with aiormq.Connection(server.vhost.node.url(server.vhost.name)) as holder:
            assert (await (await holder.channel()).basic_get("bob")).body
            server.configure("embedded")
            assert "0 messages moved" in await ended(server.move())
        await asyncio.to_thread(wait_until, lambda: server.vhost.counts()["bob"])
        await asyncio.to_thread(server.restart)
        await asyncio.to_thread(server.process.wait_for, "1 messages are still in RabbitMQ")
        assert "1 message moved" in await ended(server.move())
        server.configure("rabbitmq")
        assert "1 message moved to RabbitMQ; all are there" in await ended(server.move())
        async with asyncio.timeout(WAIT), bob.receiver(limit=1) as messages:
            assert [message.text async for message in messages] == ["late"]


@pytest.mark.long
async def test_a_missing_permission_leaves_the_server_as_it_is(server: MovingServer) -> None:
    async with server.client("alice") as alice:
        await alice.declare_queue("work")
    vhost, user = server.vhost, f"user-of-{server.vhost.name}"
    vhost.node.api("PUT", f"users/{user}", {"password": "secret", "tags": ""})
    permissions = {"configure": "", "write": ".*", "read": ".*"}
    vhost.node.api("PUT", f"permissions/{vhost.quoted}/{user}", permissions)
    server.configure("rabbitmq", user=user, password="secret")
    assert "needs all permissions" in await ended(server.move(), 1)
    assert server.note_file.read() is None
    # The permission may be taken away after the checks.
    server.note_file.write(MoveNote(target="rabbitmq"))
    pattern = r"(?s)goes on as before.*needs all permissions.*ciphermq ready on"
    await asyncio.to_thread(server.process.wait_for, pattern)
    assert "needs all permissions" in await ended(server.move("--status"))
    server.process.kill()
    server.configure("rabbitmq")
    assert "no server runs" in await ended(server.move(), 1)
    assert "no server runs" in await ended(server.move("--status"), 1)


@pytest.mark.long
async def test_a_server_left_over_from_a_move_back_does_not_start(
    server: MovingServer, tmp_path: Path
) -> None:
    def start_other() -> CommandProcess:
        config = server.stage.deployment.config
        other = {
            "CIPHERMQ_ENGINE__KIND": "rabbitmq",
            "CIPHERMQ_SERVER__ADDRESS": f"127.0.0.1:{free_port()}",
            "CIPHERMQ_STORAGE__DIRECTORY": str(tmp_path / "other"),
        }
        return server.stage.start("other", "server", "--config", str(config), settings=other)

    async with server.client("bob") as bob:
        await bob.register_key()
    for kind in "rabbitmq", "embedded":
        server.configure(kind)
        await ended(server.move())
    assert "another server has moved the queues" in await ended(start_other(), 1)
    server.configure("rabbitmq")
    await ended(server.move())
    await asyncio.to_thread(start_other().wait_for, "ciphermq ready on")
