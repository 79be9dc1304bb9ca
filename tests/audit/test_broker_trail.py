"""A real broker's audit trail, the heads that its clients store, and older peers."""

from __future__ import annotations

import asyncio
import json
import socket
from pathlib import Path
from typing import Any

import httpx
import msgspec
import pytest

import ciphermq
from ciphermq._common import limits
from ciphermq.audit.heads import read_witness
from ciphermq.audit.verify import verify
from ciphermq.cli.main import run
from ciphermq.errors import AccessRefused, NotFound
from ciphermq.identity.files import AUDIT_HEADS
from ciphermq.protocol.ids import reply_queue
from ciphermq.server.settings.access_rules import AccessRule
from ciphermq.server.settings.values import Address
from support.queues.background import background_broker
from support.queues.broker import Broker, running_broker
from support.queues.deployment import Deployment, make_deployment
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

_RULE = """
[[access.rules]]
clients = ["bob"]
actions = ["peek"]
objects = ["queue:orders"]
"""


@pytest.fixture
def deployment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Deployment:
    monkeypatch.setattr(limits, "AUDIT_DELAY", 0.001)
    return make_deployment(tmp_path, ["alice", "bob"])


def client(deployment: Deployment, broker: Broker, name: str) -> Any:
    return ciphermq.connect(broker.url, identity=deployment.load(name))


def entries(broker: Broker) -> list[dict[str, Any]]:
    (path,) = broker.settings.storage.audit_directory.iterdir()
    return [json.loads(line) for line in path.read_text().splitlines()]


async def test_the_trail_records_each_action_with_its_client(deployment: Deployment) -> None:
    async with running_broker(deployment) as broker:
        async with client(deployment, broker, "alice") as alice:
            await alice.declare_queue("orders", max_messages=5)
            await alice.declare_queue("orders", max_messages=5)  # as at each start of a program
            await alice.update_queue("orders", max_messages=6)
            with pytest.raises(AccessRefused):
                await alice.status()
        async with client(deployment, broker, "admin") as admin:
            await admin.purge("orders")
            with pytest.raises(NotFound):
                await admin.purge("nothing")
            assert (await admin.status())["audit"]["failure"] == ""
        with socket.create_connection(("127.0.0.1", broker.port)) as stranger:
            stranger.sendall(b"this is not TLS")
            await asyncio.get_running_loop().run_in_executor(None, stranger.recv, 100)
    found = [(entry["event"], entry.get("by", "")) for entry in entries(broker)]
    assert found[:2] == [("trail begun", ""), ("started", "")]
    assert [each for each in found if each[1] == "alice"] == [
        ("connected", "alice"),
        ("declared", "alice"),
        ("updated", "alice"),
        ("access refused", "alice"),
        ("disconnected", "alice"),
    ]
    assert [each for each in found if each[1] == "admin"] == [
        ("connected", "admin"),
        ("purged", "admin"),
        ("not purged", "admin"),
        ("status read", "admin"),
        ("disconnected", "admin"),
    ]
    # What was summed up comes when its minute is over, or at the end.
    assert found[-2:] == [("stopped", ""), ("TLS handshake failed", "")]
    last = entries(broker)[-1]
    assert (last["address"], last["count"]) == ("127.0.0.1", 1)


async def test_refusals_by_rules_and_over_http_are_recorded(deployment: Deployment) -> None:
    rule = AccessRule(clients=["bob"], actions=["peek"], objects=["queue:orders"])
    access = {"administrators": ["admin"], "rules": [rule]}
    http = {"address": Address("127.0.0.1", 0)}
    async with running_broker(deployment, access=access, http=http) as broker:
        async with client(deployment, broker, "bob") as bob:
            with pytest.raises(AccessRefused):
                await bob.declare_queue("orders")
        assert broker.server.web.where is not None
        url = f"http://127.0.0.1:{broker.server.web.where[1]}/metrics"
        async with httpx.AsyncClient() as browser:
            answer = await browser.get(url, headers={"Origin": "http://site.example"})
            assert answer.status_code == 403
    found = {entry["event"]: entry for entry in entries(broker)}
    assert found["started"]["rules"] == [
        '{clients = ["bob"], actions = ["peek"], objects = ["queue:orders"]}'
    ]
    assert found["access refused"]["by"] == "bob"
    assert "grants" in found["access refused"]["reason"]
    refused = found["HTTP request refused"]
    assert (refused["address"], refused["path"], refused["count"]) == ("127.0.0.1", "/metrics", 1)


async def test_access_changes_and_the_brokers_own_deletions_are_recorded(
    deployment: Deployment,
) -> None:
    plain = deployment.config.read_text()
    often = {"reload_seconds": 0.02}
    queue = reply_queue("bob", "0" * 24)
    async with running_broker(deployment, rereads=True, tls=often) as broker:
        async with client(deployment, broker, "bob") as bob:
            await bob.declare_queue(queue)
        for _ in range(2):
            await broker.server.context.reply_queues.prune(broker.engine)
        for text, counter in ((_RULE, "access_reloads"), ("[[", "access_reloads_failed")):
            deployment.config.write_text(plain + text)
            async with asyncio.timeout(TIMEOUT):
                while not broker.server.status()["server"][counter]:
                    await asyncio.sleep(0.01)
    found = {entry["event"]: entry for entry in entries(broker)}
    deleted = found["unused reply queue deleted"]
    assert (deleted["by"], deleted["queue"]) == ("bob", queue)
    (rule,) = found["new access rules"]["rules"]
    assert 'actions = ["peek"]' in rule
    assert found["new access rules refused"]["reason"]


async def test_the_first_client_after_a_start_receives_a_head(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Before anything new has been written: clients reconnect as soon as they can."""
    monkeypatch.setattr(limits, "AUDIT_DELAY", 3600)
    for _ in range(2):
        async with running_broker(deployment) as broker:
            assert broker.server.audit.head is not None
            before = broker.server.audit.head.number
            async with client(deployment, broker, "bob"):
                pass
        head = read_witness(deployment.load("bob").path / AUDIT_HEADS).heads[-1]
        assert head.number == before
    assert verify(broker.settings.storage.audit_directory, [head]).problems == []


async def test_servers_behind_one_url_have_a_trail_each(
    deployment: Deployment, tmp_path: Path
) -> None:
    path = deployment.load("bob").path / AUDIT_HEADS
    async with (
        running_broker(deployment) as one,
        running_broker(deployment, storage={"directory": tmp_path / "other"}) as other,
    ):
        url = f"{one.url},127.0.0.1:{other.port}"
        async with asyncio.timeout(TIMEOUT):
            while len(read_witness(path).heads) < 2:  # each connection is to one of them, by chance
                async with ciphermq.connect(url, identity=deployment.load("bob")):
                    pass
    for broker in (one, other):
        found = verify(broker.settings.storage.audit_directory, read_witness(path).heads)
        assert found.problems == []
        assert found.proved
        assert found.other_trails == 1
    assert {head.broker for head in read_witness(path).heads} == {one.url, other.url}


async def test_messages_are_no_entries(deployment: Deployment) -> None:
    async with running_broker(deployment) as broker, client(deployment, broker, "bob") as bob:
        await bob.register_key()
        async with bob.receiver(limit=50) as messages:
            await bob.sender("bob").send_many(["x"] * 50)
            assert len([message async for message in messages]) == 50
    found = [entry["event"] for entry in entries(broker)]
    assert found[2:] == ["connected", "key registered", "disconnected", "stopped"]


async def test_a_disabled_trail_writes_no_files(deployment: Deployment) -> None:
    async with running_broker(deployment, audit={"enabled": False}) as broker:
        admin = client(deployment, broker, "admin")
        async with admin as connected:
            assert "audit" not in await connected.status()
    assert not broker.settings.storage.audit_directory.exists()
    assert not (deployment.load("admin").path / AUDIT_HEADS).exists()


def test_a_client_proves_that_the_trail_was_shortened(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("CIPHERMQ_HOME", str(deployment.home))
    monkeypatch.delenv("CIPHERMQ_IDENTITY", raising=False)
    with background_broker(deployment) as broker:
        monkeypatch.setenv("CIPHERMQ_URL", broker.url)
        for _ in range(3):
            assert run(["status", "--identity", "admin"]) == 0
    trail = str(broker.settings.storage.audit_directory)
    (head,) = read_witness(deployment.load("admin").path / AUDIT_HEADS).heads
    assert run(["audit", "verify", trail, "--home", str(deployment.home)]) == 0
    assert f"entry {head.number}" in capsys.readouterr().out
    assert run(["audit", "show", trail, "--by", "admin", "--event", "status", "--json"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 3

    (path,) = broker.settings.storage.audit_directory.iterdir()
    with path.open("a") as file:
        file.write('{"number":')
    assert run(["audit", "verify", trail, "--home", str(deployment.home)]) == 0
    assert "10 bytes" in capsys.readouterr().out
    path.write_text("".join(path.read_text().splitlines(keepends=True)[:3]))
    heads = str(deployment.load("admin").path / AUDIT_HEADS)
    assert run(["audit", "verify", trail, "--heads", heads]) == 6
    assert "shortened" in capsys.readouterr().out
    assert run(["audit", "verify", trail, "--heads", "nowhere.json"]) == 2


def test_a_hello_is_readable_with_and_without_an_audit_head() -> None:
    """A new peer reads a HELLO without a head, and an old peer ignores the unknown member."""

    class FormerHello(msgspec.Struct):
        version: int = 2
        client: str = ""

    from ciphermq.audit.entries import TrailHead
    from ciphermq.protocol.cmq2.frames import Hello

    ours = msgspec.msgpack.encode(Hello(client="bob", audit_head=TrailHead("0" * 32, 1, "0" * 64)))
    assert msgspec.msgpack.decode(ours, type=FormerHello).client == "bob"
    former = msgspec.msgpack.encode(FormerHello(client="bob"))
    assert msgspec.msgpack.decode(former, type=Hello).audit_head is None
