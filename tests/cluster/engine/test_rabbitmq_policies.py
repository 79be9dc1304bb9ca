"""Policies of a real RabbitMQ that harm messages are found, and operators are told."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import pytest

from ciphermq.cli.main import run
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine, declarations
from ciphermq.cluster.engine.monitoring import monitor, replicas
from ciphermq.cluster.engine.monitoring.management import configured_api
from ciphermq.cluster.engine.monitoring.policies import (
    PolicyHazard,
    PolicyTarget,
    RabbitPolicy,
    find_hazards,
    locate,
    read_hazards,
)
from ciphermq.cluster.engine.peers import notices
from ciphermq.protocol.topology import ExchangeSpec, ExchangeType, QueueSpec
from ciphermq.server.assembly import assemble
from ciphermq.server.server import Server
from ciphermq.server.settings import DatabaseSection, EngineSection, load_server_settings
from cluster.helpers.rabbitmq_kit import options
from support.queues.deployment import make_deployment
from support.queues.engine_kit import batch, publish_at_last
from support.rabbit.rabbitmq import Vhost
from support.sql.postgres import PASSWORD, USER
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

SECRET = "not-for-any-log"


def set_policy(
    vhost: Vhost, name: str, definition: dict[str, Any], *, kind: str = "policies", **more: Any
) -> None:
    body = {"pattern": ".*", "apply-to": "queues", "definition": definition, **more}
    vhost.node.api("PUT", f"{kind}/{vhost.quoted}/{name}", body)


def set_tags(vhost: Vhost, tags: str) -> None:
    vhost.node.api("PUT", f"users/{vhost.quoted}", {"password": SECRET, "tags": tags})


@pytest.fixture
def engine_keys(vhost: Vhost) -> Iterator[dict[str, str]]:
    """``[engine]``, with a user who has no more rights than the manual asks for."""
    node = vhost.node
    set_tags(vhost, "management")
    everything = dict.fromkeys(("configure", "write", "read"), ".*")
    node.api("PUT", f"permissions/{vhost.quoted}/{vhost.quoted}", everything)
    yield {
        "kind": "rabbitmq",
        "addresses": f"127.0.0.1:{node.port}",
        "vhost": vhost.name,
        "user": vhost.name,
        "password": SECRET,
        "management_urls": node.management_url,
    }
    node.api("DELETE", f"users/{vhost.quoted}")


def configure(monkeypatch: pytest.MonkeyPatch, **sections: dict[str, Any]) -> None:
    for section, keys in sections.items():
        for key, value in keys.items():
            monkeypatch.setenv(f"CIPHERMQ_{section}__{key}".upper(), str(value))


async def hazards(engine_keys: dict[str, str]) -> list[PolicyHazard]:
    api = configured_api(EngineSection.model_validate(engine_keys))
    assert api is not None
    return await read_hazards(api)


async def eventually(look: Callable[[], Awaitable[Any]], holds: Callable[[Any], bool]) -> Any:
    deadline = asyncio.get_running_loop().time() + TIMEOUT
    while not holds(found := await look()):
        assert asyncio.get_running_loop().time() < deadline, found
        await asyncio.sleep(0.3)
    return found


# --- what is harmful ----------------------------------------------------------------------------


async def test_each_harmful_key_is_found_before_any_queue_exists(
    vhost: Vhost, engine_keys: dict[str, str]
) -> None:
    harmful = [
        ("overflow", "drop-head", "loss"),
        ("overflow", "reject-publish-dlx", "loss"),
        ("expires", 60_000, "loss"),
        ("message-ttl", 0, "loss"),
        ("delivery-limit", 20, "loss"),
        ("max-length", 10, "disruption"),
        ("max-length-bytes", 10, "disruption"),
        ("dead-letter-exchange", "x", "misrouting"),
        ("dead-letter-routing-key", "x", "misrouting"),
        ("alternate-exchange", "x", "misrouting"),
    ]
    for number, (key, value, _) in enumerate(harmful):
        set_policy(vhost, f"p{number}", {key: value}, **{"apply-to": "all"})
    harmless = {
        "overflow": "reject-publish",
        "delivery-limit": 2**31 - 1,
        "queue-leader-locator": "balanced",
        "dead-letter-strategy": "at-most-once",
        "alternate-exchange": "not for queues",
    }
    set_policy(vhost, "harmless", harmless)
    set_policy(vhost, "operator", {"expires": 1}, kind="operator-policies", pattern="^later")
    with vhost.node.vhost() as other:
        set_policy(other, "elsewhere", {"expires": 1})
        found = await hazards(engine_keys)
    assert [(each.kind, each.policy.name, each.key, each.effect) for each in found] == [
        *(("policy", f"p{n}", key, effect) for n, (key, _, effect) in enumerate(harmful)),
        ("operator_policy", "operator", "expires", "loss"),
    ]
    assert not any(each.in_force for each in found)


async def test_rabbitmq_agrees_on_which_policies_apply(
    vhost: Vhost, engine_keys: dict[str, str], topology: PostgresTopology
) -> None:
    hour = {"expires": 3_600_000}
    set_policy(vhost, "broad", hour, priority=2)
    set_policy(vhost, "below-broad", hour, pattern="^a", priority=1)
    set_policy(vhost, "safe", {"overflow": "reject-publish"}, pattern="^b$", priority=4)
    set_policy(vhost, "below-safe", hour, pattern="^b$", priority=3)
    set_policy(vhost, "classic", {**hour, "queue-mode": "lazy"}, priority=9)
    set_policy(vhost, "spill", {"alternate-exchange": "y"}, **{"apply-to": "exchanges"})
    set_policy(vhost, "own", hour, kind="operator-policies", pattern=r"^ciphermq\.due$")
    expected = {
        "broad": ("a", "ciphermq.due", "ciphermq.expired"),
        "spill": ("ciphermq.changes", "x"),
        "own": ("ciphermq.due",),
    }
    engine = RabbitEngine(options(vhost), topology)
    await engine.start()
    try:
        for name in "ab":
            await engine.declare_queue(QueueSpec(name))
        await engine.declare_exchange(ExchangeSpec("x", ExchangeType.DIRECT))
        await eventually(
            lambda: hazards(engine_keys),
            lambda found: {each.policy.name: each.in_force for each in found} == expected,
        )
    finally:
        await engine.stop()


@pytest.mark.parametrize(
    ("apply_to", "definition", "effects"),
    [
        ("quorum_queues", {"expires": 1}, ["loss"]),
        ("classic_queues", {"expires": 1}, []),
        ("streams", {"max-length-bytes": 1}, []),
        ("exchanges", {"expires": 1}, []),
        ("queues", {"delivery-limit": -1, "delayed-retry-type": "disabled"}, []),
        ("queues", {"consumer-timeout": 1, "delayed-retry-type": "all"}, ["disruption"] * 2),
        ("all", {"federation-upstream-set": "all"}, ["misrouting"]),
        ("all", {"of-a-plug-in": [1]}, ["unknown"]),
    ],
)
def test_keys_of_newer_versions_and_of_plug_ins_are_classified(
    apply_to: str, definition: dict[str, Any], effects: list[str]
) -> None:
    found = find_hazards("policy", [RabbitPolicy("p", "", definition, apply_to)])
    assert [each.effect for each in found] == effects


def test_a_key_is_not_in_force_where_an_operator_policy_corrects_it() -> None:
    (hazard,) = find_hazards("policy", [RabbitPolicy("p", "", {"overflow": "drop-head"})])
    queues = [
        PolicyTarget("corrected", "quorum", "p", "o", {"overflow": "reject-publish"}),
        PolicyTarget("harmed", "quorum", "p", None, {"overflow": "drop-head"}),
        PolicyTarget("without-statistics", "quorum", "p"),
    ]
    assert locate(hazard, queues, []).in_force == ("harmed", "without-statistics")


# --- who is told --------------------------------------------------------------------------------


def test_config_check_reports_harmful_policies_or_why_it_could_not_look(
    vhost: Vhost,
    engine_keys: dict[str, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    words = ["config", "check", "--config", str(make_deployment(tmp_path).config)]

    def check() -> tuple[bool, list[str], int]:
        """Whether the policies were read, the warnings, and the status with ``--strict``."""
        assert run([*words, "--json"]) == 0
        found = json.loads(capsys.readouterr().out)
        assert run(words) == 0
        out, err = capsys.readouterr()
        assert ("not checked" in out) is not found["policies_checked"]
        assert all(each in err for each in found.get("warnings", []))
        assert SECRET not in out + err
        status = run([*words, "--strict"])
        capsys.readouterr()
        return found["policies_checked"], found.get("warnings", []), status

    configure(monkeypatch, engine=engine_keys, database={"host": "127.0.0.1"})
    assert check() == (True, [], 0)
    set_policy(vhost, "tidy", {"expires": 60_000})
    checked, (warning,), status = check()
    assert (checked, status) == (True, 2)
    assert all(each in warning for each in ("'tidy'", "expires", "60000"))
    set_tags(vhost, "")
    checked, (warning,), status = check()
    assert (checked, status) == (False, 2)
    assert "set_user_tags" in warning
    configure(monkeypatch, engine={"management_urls": f"http://{engine_keys['addresses']}"})
    assert run(words) == 0
    assert "AMQP" in capsys.readouterr().err
    configure(monkeypatch, engine={"management_urls": ""})
    assert check() == (False, [], 0)


async def test_the_servers_user_can_count_nodes_and_replicas(
    vhost: Vhost, engine_keys: dict[str, str]
) -> None:
    quorum = {"durable": True, "arguments": {"x-queue-type": "quorum"}}
    vhost.node.api("PUT", f"queues/{vhost.quoted}/q", quorum)
    api = configured_api(EngineSection.model_validate(engine_keys))
    assert api is not None
    (listed,) = await api.read_without_statistics("vhosts", replicas._VirtualHost, of_vhost=False)
    (queue,) = await api.read_without_statistics("queues", replicas._ReplicatedQueue)
    (node,) = queue.members
    assert (queue.type, listed.cluster_state) == ("quorum", {node: "running"})
    assert await replicas.read_missing_replicas(api) is None


@asynccontextmanager
async def serving(config: Path) -> AsyncIterator[tuple[Server, httpx.AsyncClient]]:
    server = assemble(load_server_settings(config), Mock(stats=dict, message_log=None), config)
    await server.start()
    try:
        page = f"http://127.0.0.1:{server.web.where[1]}"
        async with httpx.AsyncClient(base_url=page, timeout=TIMEOUT, trust_env=False) as client:
            yield server, client
    finally:
        await server.stop()


async def test_a_running_server_reports_policies_and_its_backlog(
    vhost: Vhost,
    engine_keys: dict[str, str],
    database: DatabaseSection,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(monitor, "_POLICY_INTERVAL", 0.3)
    monkeypatch.setattr(declarations, "_COUNT_INTERVAL", 0.3)
    monkeypatch.setattr(notices, "_CHECK_INTERVAL", 0.3)
    caplog.set_level(logging.DEBUG, "ciphermq")
    login = {"host": "127.0.0.1", "port": database.port, "user": USER, "password": PASSWORD}
    configure(
        monkeypatch,
        engine=engine_keys,
        database={**login, "dbname": database.dbname},
        http={"address": "127.0.0.1:0", "names": "true"},
    )
    readable = "ciphermq_rabbitmq_policies_readable"
    hazard = (
        'ciphermq_rabbitmq_policy_hazard{effect="loss",key="overflow",kind="policy",policy="p"}'
    )
    async with serving(make_deployment(tmp_path).config) as (server, page):

        async def metrics() -> dict[str, float]:
            lines = (await page.get("/metrics")).text.splitlines()
            pairs = (line.rsplit(" ", 1) for line in lines if not line.startswith("#"))
            return {name: float(value) for name, value in pairs}

        async def told() -> tuple[str, str, str]:
            overview = (await page.get("/view/overview")).text
            return caplog.text, overview, " ".join(server.status().get("warnings", {}).values())

        engine = server.context.engine
        await engine.declare_queue(QueueSpec("q"))
        await publish_at_last(engine, batch())
        age = 'ciphermq_queue_oldest_ready_seconds{queue="q"}'
        found = await eventually(metrics, lambda found: found.get(readable) and found[age] > 0)
        assert not [name for name in found if "hazard" in name]
        cluster_id = server.context.catalog.identity[-8:]
        assert found[f'ciphermq_rabbitmq_ready_batches{{cluster_id="{cluster_id}"}}'] == 1
        assert found[f'ciphermq_rabbitmq_dead_batches{{cluster_id="{cluster_id}"}}'] == 0
        assert found["ciphermq_queues_recreated_total"] == 0
        await eventually(metrics, lambda found: found["ciphermq_database_available"] == 1)

        set_policy(vhost, "p", {"overflow": "drop-head"}, pattern="^q$")
        await eventually(metrics, lambda found: found.get(hazard) == 1)
        await eventually(told, lambda texts: all("drop-head" in each for each in texts))

        set_tags(vhost, "")
        found = await eventually(metrics, lambda found: found[readable] == 0)
        assert found[hazard] == 1, "a failure to read doesn't end the alert"
        unreadable = monitor.POLICIES_UNREADABLE
        await eventually(told, lambda texts: all(unreadable in each for each in texts))
        assert (await page.get("/health/ready")).status_code == 200

        vhost.node.api("DELETE", f"policies/{vhost.quoted}/p")
        set_tags(vhost, "management")
        await eventually(metrics, lambda found: found[readable] and hazard not in found)
        assert "drop-head" not in (await told())[2]

        limit = f"vhost-limits/{vhost.quoted}/max-queues"
        vhost.node.api("PUT", limit, {"value": 1})
        vhost.node.api("DELETE", f"queues/{vhost.quoted}/q")
        await eventually(told, lambda texts: all("refuses" in each for each in texts[1:]))
        vhost.node.api("DELETE", f"exchanges/{vhost.quoted}/ciphermq.changes")
        await eventually(told, lambda texts: all("no notices" in each for each in texts))
        vhost.node.api("DELETE", limit)
        await eventually(told, lambda texts: "notices again" in texts[0])
        assert "notices" not in (await told())[2]
        await eventually(told, lambda texts: "lost" in texts[2] and "refuses" not in texts[2])
    assert SECRET not in caplog.text
