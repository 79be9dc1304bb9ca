"""A command about one entry costs the same, however many entries and sessions the proxy has."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from ciphermq.proxy import changes, config, members, messages
from ciphermq.proxy.control.commands import RULES, execute, understand
from ciphermq.proxy.ipc import MessagePipe, socket_pair
from ciphermq.proxy.model import (
    Backend,
    Configuration,
    ExternalUser,
    Farm,
    Limit,
    SealingSettings,
    Target,
)
from ciphermq.proxy.supervisor.supervisor import ProxyOptions, Supervisor
from ciphermq.proxy.worker import Worker
from support.work import ByteCounts, LineCounts, grown

ONE_ENTRY = f"""
    BACKEND ADD new dc 127.0.0.1 5672
    BACKEND ADD_DNS named dc localhost 5672
    BACKEND REPLACE new dc 127.0.0.1 5673
    BACKEND DRAIN new
    FARM ADD new least-connections new
    FARM PARTITION new datacenter-affinity
    MAP FARM new new
    MAP BACKEND new new
    MAP BACKEND new mistyped
    MAP UNMAP new
    MAP DEFAULT new
    MAP REMOVE_DEFAULT
    FARM DELETE new
    LIMIT CONNECTIONS VHOST v7 9
    LIMIT DATA_RATE VHOST v7 1000
    LIMIT PRINT v7
    LIMIT DISABLE DATA_RATE VHOST v7
    LIMIT CONNECTIONS VHOST v7 8
    VHOST PAUSE v7
    VHOST UNPAUSE v7
    VHOST BACKEND_DISCONNECT v7
    VHOST FORCE_DISCONNECT v7
    SESSION 7 PAUSE
    SESSION 7 DISCONNECT_GRACEFUL
    SESSION 7 FORCE_DISCONNECT
    AUTH EXTERNAL ADD new user {__file__}
    AUTH EXTERNAL DELETE new
    AUTH ALWAYS_ALLOW
    DATACENTER SET dc
    DATACENTER PRINT
    DATACENTER UNSET
    TIMEOUT SET open 3
    TIMEOUT PRINT
    TIMEOUT RESET open
    TLS EGRESS VERIFY_MODE NONE
    TLS EGRESS RESET
    STAT ENABLE PER-SOURCE
    STAT DISABLE PER-SOURCE
    MAPHOSTNAME DNS
    MAPHOSTNAME NONE
    LOG FILE 1
"""
EVERY_ENTRY = """
    BACKEND PRINT
    BACKEND HEALTH
    BACKEND DELETE named
    FARM PRINT
    MAP PRINT
    VHOST PRINT
    AUTH PRINT
    CONN
    LIMIT PRINT
    LIMIT CONNECTIONS DEFAULT 5
    LIMIT DATA_RATE DEFAULT 5
    LIMIT DISABLE DATA_RATE DEFAULT
    SEAL CLIENT ADD v7 new
    SEAL HEADER ADD new
    SEAL STRICT ON
    SEAL STOP v8
    SEAL PRINT
    CONFIG PRINT
    CONFIG SAVE
    CONFIG DIFF
    CONFIG RELOAD
"""
"""These show or change everything, or check a change against all farms or sealing rules."""
NOT_MEASURED = (
    *("LISTEN", "TLS", "STAT", "METRICS", "AUTH SERVICE", "AUDIT", "VHOST MOVING", "HELP"),
    *("SEAL IDENTITY", "SEAL PUBLISH", "SEAL CONSUME", "SEAL DELETE", "RESTART", "EXIT"),
)
"""These need sockets, keys or processes. Their changes take the same path as the measured ones."""


def lines_of(script: str) -> list[str]:
    return [line.strip() for line in script.strip().splitlines()]


def crowded(size: int, *, sealing: bool = False) -> Configuration:
    names = [f"v{number}" for number in range(size)]
    return Configuration(
        backends={
            name: Backend(name=name, datacenter="dc", host="127.0.0.1", port=1) for name in names
        },
        farms={name: Farm(name=name, backends=(name,)) for name in names},
        maps={name: Target("farm", name) for name in names},
        vhosts=dict.fromkeys(names, False),
        limits={
            "connections": Limit(vhosts=dict.fromkeys(names, 5)),
            "data_rate": Limit(vhosts=dict.fromkeys(names, 5)),
        },
        external=dict.fromkeys(names, ExternalUser("user", __file__)),
        sealing=SealingSettings(only=tuple(names)) if sealing else None,
    )


class IdleSession:
    """Stands in for a session, because thousands of real ones would need as many sockets."""

    waits = False
    backend = certificate = None

    def __init__(self, number: int, calls: list[tuple[str, str]]) -> None:
        self.id, self.vhost = number, f"v{number}"
        self._calls = calls

    def describe(self) -> dict[str, object]:
        return {"id": self.id}

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *arguments: self._calls.append((self.vhost, name))


@asynccontextmanager
async def in_one_process(
    configuration: Configuration, directory: Path, calls: list[tuple[str, str]] | None = None
) -> AsyncIterator[Callable[[str], Awaitable[str]]]:
    """Connect a supervisor and a worker in this process. Yield a function that runs a command.

    `calls` gets the vhost and the method's name for each call of a session's method.
    """
    options = ProxyOptions(control=directory / "control", config_file=directory / "proxy.toml")
    supervisor = Supervisor(options, Mock())
    supervisor.configuration = configuration
    begin, descriptors = supervisor._begin_worker(0)
    near, far = socket_pair()
    to_supervisor = MessagePipe(far, messages.ToWorker, lambda *it: worker.handle(*it))
    to_worker = MessagePipe(
        near, messages.ToSupervisor, lambda message, _: supervisor._on_worker_message(0, message)
    )
    supervisor._workers._members[0].channel = to_worker
    worker = Worker(to_supervisor, begin, descriptors)
    for number in range(len(configuration.maps)):
        session: Any = IdleSession(number, [] if calls is None else calls)
        worker._sessions[number] = session
        worker._on_vhost(session)

    async def run(line: str) -> str:
        return "".join([each async for each in execute(supervisor, tuple(line.split()), False)])

    try:
        yield run
    finally:
        worker._lines.stop()
        supervisor._lines.stop()
        for task in (worker._refreshing, worker._watching):
            task.cancel()
        await asyncio.gather(worker._refreshing, worker._watching, return_exceptions=True)
        to_worker.close()
        to_supervisor.close()


@pytest.fixture(autouse=True)
def usual_garbage_collection(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker tunes the garbage collector of its process, which here is the tests' process."""
    monkeypatch.setattr("ciphermq.proxy.worker.gc", Mock())


def test_every_command_is_classified() -> None:
    lines = lines_of(ONE_ENTRY) + lines_of(EVERY_ENTRY)
    measured = {understand(tuple(line.split()))[0].usage.text for line in lines}
    others = {rule.usage.text for rule in RULES} - measured
    assert {text for text in others if not text.startswith(NOT_MEASURED)} == set()


@pytest.mark.extended
@pytest.mark.parametrize(("kind", "slack"), [(LineCounts, 100), (ByteCounts, 8000)])
async def test_a_command_about_one_entry_does_not_grow(
    tmp_path: Path, kind: type[LineCounts | ByteCounts], slack: int
) -> None:
    small, large = kind(), kind()
    for size, counts in ((200, small), (2000, large)):
        async with in_one_process(crowded(size), tmp_path) as run:
            for _ in range(3):
                for line in lines_of(ONE_ENTRY):
                    with counts.counting(line):
                        await run(line)
                await run("BACKEND DELETE new")
                await run("BACKEND DELETE named")
    assert grown(small, large, slack=slack) == {}


@pytest.mark.extended
async def test_the_other_commands_grow_in_proportion(tmp_path: Path) -> None:
    small, large = LineCounts(), LineCounts()
    for size, counts in ((150, small), (600, large)):
        async with in_one_process(crowded(size, sealing=True), tmp_path) as run:
            for line in lines_of(ONE_ENTRY):
                await run(line)
            for line in lines_of(EVERY_ENTRY):
                with counts.counting(line):
                    await run(line)
    assert grown({name: 4 * lines for name, lines in small.items()}, large, slack=100) == {}


async def test_a_command_reaches_only_the_sessions_of_its_vhost(tmp_path: Path) -> None:
    calls: list[tuple[str, str]] = []
    # The file doesn't mention the vhost that is paused below, so a reload ends that pause.
    configuration = replace(crowded(200), vhosts={})
    async with in_one_process(configuration, tmp_path, calls) as run:
        await run("CONFIG SAVE")
        for line, expected in [
            ("LIMIT DATA_RATE VHOST v1 9", [("v1", "set_rates")]),
            ("LIMIT DISABLE DATA_RATE VHOST v1", [("v1", "set_rates")]),
            ("LIMIT DATA_RATE DEFAULT 5", [("v1", "set_rates")]),
            ("VHOST FORCE_DISCONNECT v2", [("v2", "force_disconnect")]),
            ("VHOST PAUSE v3", [("v3", "pause_client")]),
            ("CONFIG RELOAD", [("v3", "disconnect_backend")]),
        ]:
            calls.clear()
            await run(line)
            assert calls == expected, line


async def test_a_configuration_that_commands_have_grown_is_sent_and_saved_whole() -> None:
    grown_by_commands, expected = Configuration(), crowded(300)
    for name, backend in expected.backends.items():
        for change in (
            changes.AddBackend(backend),
            changes.AddFarm(expected.farms[name]),
            changes.Map(name, expected.maps[name]),
            changes.SetPaused(name, False),
            changes.SetLimit("connections", name, 5),
            changes.SetLimit("data_rate", name, 5),
            changes.SetExternal(name, expected.external[name]),
        ):
            grown_by_commands = change.apply(grown_by_commands)
    assert config.dumps(grown_by_commands) == config.dumps(expected)
    received = []

    async def receive(message: messages.Apply, _: list[int]) -> None:
        received.append(message.change.apply(Configuration()))

    sender, receiver = (MessagePipe(end, messages.ToWorker, receive) for end in socket_pair())
    await sender.ask(messages.Apply(changes.ReplaceAll(grown_by_commands)))
    sender.close()
    receiver.close()
    assert received == [expected] == [grown_by_commands]


def test_a_large_mapping_behaves_like_a_copied_dict() -> None:
    choices, model = random.Random(1), dict[str, int]()
    mapping: Mapping[str, int] = {}
    for _ in range(2000):
        name, value = str(choices.randrange(250)), choices.choice([None, 0, 1, 2])
        before, before_model, model = mapping, model, model.copy()
        mapping = members.replaced(before, name, value)
        if value is None:
            model.pop(name, None)
        else:
            model[name] = value
        assert list(mapping.items()) == list(model.items())
        assert (list(mapping), len(mapping)) == (list(model), len(model))
        assert mapping.get(name) == value
        assert before == before_model
        assert (mapping == before) is (model == before_model)
        assert list(members.changed_names(before, mapping)) == [name] * (model != before_model)
