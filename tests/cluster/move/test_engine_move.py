"""`ciphermq engine move` on a real server, while clients send and receive."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiormq
import pytest

import ciphermq
from ciphermq.client.client import Client
from ciphermq.client.connecting import ConnectContext
from ciphermq.cluster import cli
from ciphermq.cluster.catalog.topology import FORGET_MOVED_BACK
from ciphermq.errors import ClusterError, PreconditionFailed, Unfinished
from ciphermq.server.settings import DatabaseSection
from ciphermq.server.storage.move_note import MoveFile, MoveNote, MoveStep
from ciphermq.testing.processes import CommandProcess, TemporaryDeployment, free_port
from support.machine.nowhere import NOWHERE
from support.rabbit.rabbitmq import Vhost, wait_until
from support.released import RELEASE_B1, source_of
from support.sql.postgres import PASSWORD, USER
from support.suite.soak import sized
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

WINDOW = 32
"""How many messages a server moves at a time."""
FIRST, LAST = 12, 38
"""An interrupted server gets its signal when it has moved FIRST messages, or at LAST at the latest.
So it moves fewer than LAST + WINDOW."""
KILL_DELAYS = sized((0.003, 0.0), soak=(0.1, 0.0, 0.01, 0.003))
"""Seconds from the FIRST moved message to the kill, so that kills hit different steps."""
HOOKS = Path(__file__).with_name("server_hooks")


class MovingServer:
    """A server whose configuration can name either engine."""

    def __init__(self, stage: TemporaryDeployment, vhost: Vhost, database: DatabaseSection) -> None:
        self.stage = stage
        self.vhost = vhost
        self.journal = stage.deployment.server / "data" / "journal"
        self._embedded = (
            stage.deployment.config.read_text()
            .replace("# reserve_mb = 128.0", "reserve_mb = 1.0")
            .replace("# drain_seconds = 10.0", "drain_seconds = 2.0")
            .replace("\nforeign_dead_letters", "\n# foreign_dead_letters")  # unknown to 2.0.0b1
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
            "dbname": database.dbname,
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
        self.process = self.stage.broker({"PYTHONPATH": str(HOOKS), "MOVE_WINDOW": str(WINDOW)})

    def start_interrupted(
        self, number: signal.Signals, delay: float = 0.0, source: Path | None = None
    ) -> None:
        """Start a server that gets the signal during a move; `source`: the code of a release."""
        settings = {
            "PYTHONPATH": os.pathsep.join(str(each) for each in (HOOKS, source) if each),
            "MOVE_WINDOW": str(WINDOW),
            "INTERRUPT_MOVE": f"{number.name} {FIRST} {delay} {LAST}",
        }
        config = str(self.stage.deployment.config)
        self.process = self.stage.start("broker", "server", "--config", config, settings=settings)

    def crash_before(self, method: str) -> None:
        """Run a server until it calls a method of `ciphermq.cluster.move`, which kills it."""
        settings = {"PYTHONPATH": str(HOOKS), "MOVE_WINDOW": str(WINDOW), "KILL_BEFORE": method}
        config = str(self.stage.deployment.config)
        self.process = self.stage.start("broker", "server", "--config", config, settings=settings)
        assert self.process.wait(TIMEOUT) == -signal.SIGKILL, self.process.output

    async def logs(self, pattern: str) -> None:
        await asyncio.to_thread(self.process.wait_for, pattern)

    def restart(self) -> None:
        """Kill it, and start it again."""
        self.process.kill()
        self.start()

    def command(self, *more: str) -> CommandProcess:
        """Run the command as a process."""
        config = str(self.stage.deployment.config)
        return self.stage.start("move", "engine", "move", "--config", config, *more)

    async def move(self, *, status: bool = False) -> None:
        """Run the command in this process."""
        await asyncio.to_thread(cli.move, self.stage.deployment.config, status=status)

    async def move_all(self) -> int:
        """Run the command; return how many messages have moved."""
        await self.move()
        assert self.note.complete
        return self.note.moved

    async def reaches(self, holds: Callable[[MoveNote], bool]) -> None:
        async with asyncio.timeout(TIMEOUT):
            while (note := self.note_file.read()) is None or not holds(note):
                await asyncio.sleep(0.01)

    @property
    def note(self) -> MoveNote:
        """How far the move is, as the server has written it down."""
        note = self.note_file.read()
        assert note is not None
        return note

    async def store_id(self, url: str = "") -> str:
        identity = self.stage.deployment.identity("alice")
        async with ciphermq.connect(
            url or self.stage.url, identity=identity, wait=TIMEOUT
        ) as client:
            return (await client._context.connection.wait_connected(TIMEOUT)).hello.store_id

    def client(self, name: str) -> ConnectContext:
        identity = self.stage.deployment.identity(name)
        return ciphermq.connect(self.stage.url, identity=identity, wait=TIMEOUT)


@pytest.fixture
def stopped(
    tmp_path: Path, vhost: Vhost, database: DatabaseSection, monkeypatch: pytest.MonkeyPatch
) -> Iterator[MovingServer]:
    monkeypatch.setattr(cli, "_POLL_INTERVAL", 0.05)
    monkeypatch.setattr(cli, "_NOTICE_TIMEOUT", TIMEOUT)
    monkeypatch.setattr(cli, "_RESTART_TIMEOUT", TIMEOUT)
    with TemporaryDeployment(tmp_path / "stage", ["alice", "bob"], port=free_port()) as stage:
        yield MovingServer(stage, vhost, database)


@pytest.fixture
def server(stopped: MovingServer) -> MovingServer:
    stopped.start()
    return stopped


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

    async def _send(self, name: str, count: int, pause: float = 0.0) -> None:
        sender = self._alice.sender("bob")
        while self.sent[name] < count and not self._stopping:
            await sender.send(f"{name} {self.sent[name]}")
            self.sent[name] += 1
            await asyncio.sleep(pause)

    async def backlog(self, senders: int, count: int) -> None:
        """Send `count` batches of one message for each of so many senders."""
        await asyncio.gather(*(self._send(f"sender-{each}", count) for each in range(senders)))

    @asynccontextmanager
    async def sending(self) -> AsyncIterator[None]:
        """Send until the end of the block."""
        task = asyncio.create_task(self._send("steady", 10**9, pause=0.05))
        try:
            yield
            self._stopping = True
            await asyncio.wait_for(task, TIMEOUT)
        finally:
            task.cancel()

    async def receive(self, count: int) -> None:
        """Receive until there are so many in all. Each is a commit, which a busy disk slows."""
        async with asyncio.timeout(TIMEOUT) as silence:
            with ciphermq.Inbox(self._inbox) as inbox:
                async with self._bob.receiver(inbox=inbox) as messages:
                    while sum(map(len, self.received.values())) < count:
                        message = await anext(messages)
                        silence.reschedule(asyncio.get_running_loop().time() + TIMEOUT)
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
    assert await asyncio.to_thread(process.wait, TIMEOUT) == status, process.output
    return process.output


async def test_queues_move_there_and_back_while_clients_go_on(
    server: MovingServer, tmp_path: Path
) -> None:
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        traffic = Traffic(alice, bob, tmp_path)
        await traffic.backlog(10, 5)
        async with traffic.sending():
            server.configure("rabbitmq")
            await server.move_all()
            assert server.vhost.counts()["bob"] >= 50
            assert not list(server.journal.glob("segment-*"))
            await traffic.receive(25)
            server.configure("embedded")
            assert "rabbitmqctl delete_queue" in await ended(server.command())
            assert server.vhost.counts()["bob"] == 0
        await traffic.receive_all(in_order=True)
    status = json.loads(await ended(server.command("--status", "--json")))
    assert (status["target"], status["step"], status["left"]) == ("embedded", "done", 0)


async def test_a_copied_server_starts_after_a_move_and_only_a_loss_changes_the_store_id(
    server: MovingServer, tmp_path: Path
) -> None:
    before = await server.store_id()
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        await Traffic(alice, bob, tmp_path).backlog(10, 10)
        await alice.sender("bob").send("a reminder", delay=7 * 86_400)
    server.configure("rabbitmq")
    assert await server.move_all() == 101

    home, port = tmp_path / "second", free_port()
    shutil.copytree(server.stage.deployment.server, home, ignore=shutil.ignore_patterns("data"))
    settings = {"CIPHERMQ_SERVER__ADDRESS": f"127.0.0.1:{port}"}
    copy = server.stage.start(
        "copy", "server", "--config", str(home / "config.toml"), settings=settings
    )
    await asyncio.to_thread(copy.wait_for, "ciphermq ready on")
    url = f"cmq://localhost:{port}"
    assert await server.store_id() == await server.store_id(url) == before

    server.vhost.node.api("DELETE", f"queues/{server.vhost.quoted}/bob")
    async with asyncio.timeout(TIMEOUT):
        while not before != await server.store_id() == await server.store_id(url):
            await asyncio.sleep(0.5)
    after = await server.store_id()
    await asyncio.to_thread(server.restart)
    assert await server.store_id() == after


async def test_the_store_id_follows_the_queues_and_an_emptied_journal_has_another(
    server: MovingServer,
) -> None:
    config = server.stage.deployment.config
    original, before = config.read_text(), await server.store_id()
    await asyncio.to_thread(server.stage.register, "bob")
    for kind in "rabbitmq", "embedded", "rabbitmq":
        server.configure(kind)
        await server.move_all()
        assert await server.store_id() == before
        await asyncio.to_thread(server.restart)
        assert await server.store_id() == before
    server.configure("embedded")
    for text in config.read_text(), original:
        config.write_text(text)
        await asyncio.to_thread(server.restart)
        assert (await server.store_id()).partition("+")[0] != before


async def test_crashes_around_the_handover_keep_the_store_id(server: MovingServer) -> None:
    before = await server.store_id()
    await asyncio.to_thread(server.stage.register, "bob")
    for kind, mover in (
        ("rabbitmq", "to_cluster.MoveToCluster"),
        ("embedded", "to_journal.MoveToJournal"),
    ):
        server.process.kill()
        server.configure(kind)
        server.note_file.ask(kind)
        for method in (
            "progress.MoveProgress.begin",
            "store_ids.PostgresStoreIds.reported",
            f"{mover}._move",
        ):
            await asyncio.to_thread(server.crash_before, method)
        await asyncio.to_thread(server.start)
        await server.reaches(lambda note: note.complete)
        assert await server.store_id() == before


@pytest.mark.parametrize("has_abandoned_move", [False, True])
async def test_a_cluster_that_has_queues_keeps_its_store_id_at_a_move(
    server: MovingServer, has_abandoned_move: bool
) -> None:
    await asyncio.to_thread(server.stage.register, "bob")
    if has_abandoned_move:
        server.configure("embedded")  # the journal's own id is then the same at both moves
        await asyncio.to_thread(server.restart)
        server.process.kill()
        server.configure("rabbitmq")
        server.note_file.ask("rabbitmq")
        await asyncio.to_thread(server.crash_before, "progress.MoveProgress.begin")
        assert server.note_file.refuse("given up")
    server.configure("rabbitmq")
    await asyncio.to_thread(server.restart)
    await asyncio.to_thread(server.stage.register, "alice")
    before = await server.store_id()
    await server.move_all()
    assert await server.store_id() == before


@pytest.mark.parametrize("then", ["the receiver stops", "a move is resumed"])
async def test_an_exclusive_receiver_prevents_a_new_move(server: MovingServer, then: str) -> None:
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        async with bob.receiver(exclusive=True) as messages:
            await alice.sender("bob").send("before")
            assert (await anext(messages)).text == "before"
            server.configure("rabbitmq")
            with pytest.raises(PreconditionFailed, match=r"'bob'.*key="):
                await server.move()
            assert "bob" not in server.vhost.counts()
            await alice.sender("bob").send("after")
            assert (await anext(messages)).text == "after"
            if then == "a move is resumed":
                server.note_file.write(
                    MoveNote(target="rabbitmq", step=MoveStep.MOVING, interrupted=True)
                )
                await server.move_all()
        await server.move_all()


async def kill_while_it_moves(server: MovingServer, delays: Sequence[float]) -> None:
    """Start a server after each kill: one that is killed for each of `delays`, then a last one."""
    for delay in (*delays, None):
        await ended(server.process, -signal.SIGKILL)
        assert server.note.step is MoveStep.MOVING
        if delay is None:
            await asyncio.to_thread(server.start)
        else:
            server.start_interrupted(signal.SIGKILL, delay)


async def move_with_kills(
    server: MovingServer,
    directory: Path,
    delays: Sequence[float],
    *,
    back: bool,
    receives: bool = False,
    source: Path | None = None,
) -> None:
    """Move while a server is killed after each of `delays`. The first one runs `source`."""
    if back:
        server.configure("rabbitmq")
    server.start_interrupted(signal.SIGKILL, delays[0], source)
    await server.logs("ciphermq ready on")
    if source:
        async with server.client("admin") as admin:
            assert (await admin.status())["server"]["version"] != ciphermq.__version__
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        traffic = Traffic(alice, bob, directory)
        await traffic.backlog(20 * len(delays), 4)
        backlog = traffic.sent.total()
        assert backlog > len(delays) * (LAST + WINDOW), "more than the killed servers can move"
        async with traffic.sending():
            server.configure("embedded" if back else "rabbitmq")
            command = asyncio.create_task(server.move_all())
            await server.reaches(lambda note: note.step is MoveStep.MOVING)
            receiving = asyncio.create_task(traffic.receive(backlog if receives else 0))
            await kill_while_it_moves(server, delays[1:])
            await command
            await receiving
        # What a killed server's client had, RabbitMQ may deliver after later messages.
        await traffic.receive_all(in_order=not receives)


@pytest.mark.timeout(580)
@pytest.mark.parametrize("receives", [False, True])
@pytest.mark.parametrize("back", [False, True])
async def test_a_killed_server_resumes_the_move(
    stopped: MovingServer, tmp_path: Path, back: bool, receives: bool
) -> None:
    await move_with_kills(stopped, tmp_path, KILL_DELAYS, back=back, receives=receives)


@pytest.mark.parametrize("back", [False, True])
async def test_a_move_that_release_b1_began_resumes(
    stopped: MovingServer,
    tmp_path: Path,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
    back: bool,
) -> None:
    # Today's clients fill the old server's queues, although they would normally refuse it.
    monkeypatch.setattr("ciphermq.version.OLDEST_PEER", (2, 0))
    source = source_of(RELEASE_B1, tmp_path_factory)
    await move_with_kills(stopped, tmp_path, KILL_DELAYS[:1], back=back, source=source)


@pytest.mark.timeout(580)
async def test_a_move_can_be_reversed(stopped: MovingServer, tmp_path: Path) -> None:
    server = stopped
    server.start_interrupted(signal.SIGSTOP)
    await server.logs("ciphermq ready on")
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        traffic = Traffic(alice, bob, tmp_path)
        await traffic.backlog(20, 10)
        async with traffic.sending():
            server.configure("rabbitmq")
            forth = asyncio.create_task(server.move())
            async with asyncio.timeout(TIMEOUT):
                while not os.waitid(os.P_PID, server.process.pid, os.WSTOPPED | os.WNOHANG):
                    await asyncio.sleep(0.01)
            assert server.note.left
            server.configure("embedded")
            back = asyncio.create_task(server.move_all())
            await server.reaches(lambda note: note.target == "embedded" or back.done())
            os.kill(server.process.pid, signal.SIGCONT)
            await back
            with pytest.raises(PreconditionFailed, match='"embedded"'):
                await forth
        await traffic.receive_all(in_order=True)
    assert server.vhost.counts()["bob"] == 0


async def test_an_obstacle_is_reported_before_anything_changes(server: MovingServer) -> None:
    async with server.client("alice") as alice:
        await alice.declare_queue("work")
        server.configure("rabbitmq", password="wrong")
        with pytest.raises(ClusterError, match="password"):
            await server.move()
        server.configure("rabbitmq", addresses=[NOWHERE])
        with pytest.raises(ClusterError, match=f"{NOWHERE}:"):
            await server.move()
        server.vhost.node.api("PUT", f"queues/{server.vhost.quoted}/work", {"durable": True})
        server.configure("rabbitmq")
        assert "'work'" in await ended(server.command(), 3)
        assert server.note_file.read() is None
        server.configure("embedded")
        with pytest.raises(PreconditionFailed, match="nothing"):
            await server.move()
        assert server.process.running


async def test_a_server_that_cannot_start_with_the_other_engine_goes_on(
    server: MovingServer,
) -> None:
    """The cluster may have gone after the command's checks."""
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        await alice.sender("bob").send("before")
        server.configure("rabbitmq", addresses=[NOWHERE])
        server.note_file.write(MoveNote(target="rabbitmq"))
        await server.reaches(lambda note: note.step is MoveStep.REFUSED)
        assert f"{NOWHERE}:" in server.note.reason
        await alice.sender("bob").send("after")
        async with asyncio.timeout(TIMEOUT), bob.receiver(limit=2) as messages:
            assert [message.text async for message in messages] == ["before", "after"]


async def test_a_server_with_the_other_engine_warns(server: MovingServer, tmp_path: Path) -> None:
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        await alice.sender("bob").send("left behind")
        server.configure("rabbitmq")
        await asyncio.to_thread(server.restart)
        await server.logs(r"\b1 messages.*journal.*`ciphermq engine move`")
        assert await server.move_all() == 1
        async with asyncio.timeout(TIMEOUT), bob.receiver(limit=1) as messages:
            assert [message.text async for message in messages] == ["left behind"]


async def test_what_turns_up_after_a_move_back_is_reported_and_moves(stopped: MovingServer) -> None:
    server = stopped
    server.configure("rabbitmq")
    await asyncio.to_thread(server.start)
    async with server.client("bob") as bob, server.client("alice") as alice:
        await bob.register_key()
        await alice.sender("bob").send("late")
        async with aiormq.Connection(server.vhost.node.url(server.vhost.name)) as holder:
            assert (await (await holder.channel()).basic_get("bob")).body
            server.configure("embedded")
            assert await server.move_all() == 0
        await asyncio.to_thread(wait_until, lambda: server.vhost.counts()["bob"])
        await asyncio.to_thread(server.restart)
        await server.logs(r"\b1 messages.*RabbitMQ")
        assert await server.move_all() == 1
        server.configure("rabbitmq")
        assert await server.move_all() == 1
        async with asyncio.timeout(TIMEOUT), bob.receiver(limit=1) as messages:
            assert [message.text async for message in messages] == ["late"]


async def test_a_missing_permission_leaves_the_server_as_it_is(
    server: MovingServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with server.client("alice") as alice:
        await alice.declare_queue("work")
    vhost, user = server.vhost, f"user-of-{server.vhost.name}"
    vhost.node.api("PUT", f"users/{user}", {"password": "secret", "tags": ""})
    permissions = {"configure": "", "write": ".*", "read": ".*"}
    vhost.node.api("PUT", f"permissions/{vhost.quoted}/{user}", permissions)
    server.configure("rabbitmq", user=user, password="secret")
    with pytest.raises(ClusterError, match="set_permissions"):
        await server.move()
    assert server.note_file.read() is None
    # The permission may be taken away after the checks.
    server.note_file.write(MoveNote(target="rabbitmq"))
    await server.logs(r"(?s)set_permissions.*ciphermq ready on")
    assert server.note.step is MoveStep.REFUSED
    assert "set_permissions" in server.note.reason
    server.process.kill()
    server.configure("rabbitmq")
    monkeypatch.setattr(cli, "_NOTICE_TIMEOUT", 0.0)
    for status in False, True:
        with pytest.raises(Unfinished, match="no server"):
            await server.move(status=status)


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
        await server.move_all()
    assert FORGET_MOVED_BACK in await ended(start_other(), 1)
    server.configure("rabbitmq")
    await server.move_all()
    await asyncio.to_thread(start_other().wait_for, "ciphermq ready on")
