"""The rules of ``[access]`` on a running broker, and their replacement under it."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from ciphermq.errors import AccessRefused, BadRequest, NotFound
from ciphermq.protocol.cmq2.frames import (
    Bind,
    CheckAccess,
    Consume,
    Declare,
    Delete,
    Fetch,
    List,
    Nack,
    Peek,
    Purge,
    Status,
)
from ciphermq.server.settings import AccessRule, load_server_settings
from support.queues.broker import running_broker
from support.queues.deployment import Deployment, make_deployment
from support.queues.server_rig import Client, Rig, batch
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

RULES = """
[access.groups]
workers = ["bob", "worker-*"]

[[access.rules]]
clients = ["@workers"]
actions = ["consume", "peek"]
objects = ["queue:jobs*", "exchange:news"]
"""


def rule(client: str, *actions: str, objects: tuple[str, ...]) -> AccessRule:
    return AccessRule(clients=(client,), actions=actions, objects=objects)


async def names(client: Client, what: str) -> list[str]:
    return [row["name"] for row in await client.ask(List, what=what)]


async def test_a_rule_opens_what_it_names_and_nothing_else(start: Callable[..., Any]) -> None:
    rig: Rig = await start(
        access={"rules": (rule("bob", "consume", "peek", objects=("queue:jobs*",)),)}
    )
    alice, bob = await rig.client("alice"), await rig.registered("bob")
    for queue in ("jobs", "jobs.eu", "other"):
        await alice.ask(Declare, queue={"name": queue})
    await bob.ask(Consume, queue="jobs")
    assert await bob.ask(Peek, queue="jobs.eu") == []
    assert await names(bob, "queues") == ["bob", "jobs", "jobs.eu"]
    with pytest.raises(AccessRefused) as caught:
        await bob.ask(Consume, queue="other")
    assert "[access]: 1" in str(caught.value)
    assert '{clients = ["bob"], actions = ["consume"], objects = ["queue:other"]}' in str(
        caught.value
    )
    for kind in (Purge, Delete):
        with pytest.raises(AccessRefused, match="queue:jobs"):
            await bob.ask(kind, queue="jobs")
    with pytest.raises(AccessRefused, match=r'actions = \["configure"\]'):
        await bob.ask(Declare, queue={"name": "his"})
    # What is granted and isn't there is not found, not refused.
    with pytest.raises(NotFound):
        await bob.ask(Fetch, queue="jobs.asia")
    # Ownership decides for a client without rules.
    with pytest.raises(AccessRefused, match=r"owner.*administrator"):
        await (await rig.client("carol")).ask(Consume, queue="jobs")
    # Bob keeps access to his own inbox and to its dead letters.
    assert await alice.send(batch(to="bob")) == ""
    assert await bob.ask(Fetch, queue="bob") == 1
    await bob.until(lambda: bool(bob.deliveries))
    await bob.ask(Nack, tag=bob.deliveries[-1].tag, requeue=False, reason="rejected")
    assert len(await bob.ask(Peek, queue="dead.bob")) == 1
    assert "dead.bob" in await names(bob, "queues")


async def test_no_rule_opens_an_inbox(start: Callable[..., Any]) -> None:
    every = ("publish", "consume", "configure", "purge", "peek")
    rig: Rig = await start(access={"rules": (rule("alice", *every, objects=("*",)),)})
    alice, bob = await rig.client("alice"), await rig.registered("bob")
    for kind in (Consume, Fetch, Purge, Peek, Delete):
        with pytest.raises(AccessRefused, match="inbox 'bob'"):
            await alice.ask(kind, queue="bob")
    assert await bob.ask(Peek, queue="bob") == []


async def test_the_administer_rule_makes_an_administrator(start: Callable[..., Any]) -> None:
    rig: Rig = await start(access={"rules": (rule("alice", "administer", objects=("*",)),)})
    alice, _ = await rig.client("alice"), await rig.registered("bob")
    assert "server" in await alice.ask(Status)
    assert await alice.ask(Peek, queue="bob") == []
    assert await names(alice, "queues") == ["bob"]
    with pytest.raises(AccessRefused, match="owner"):
        await alice.ask(Consume, queue="bob")


async def test_a_closed_default_exchange_refuses_clients_without_a_right(
    start: Callable[..., Any],
) -> None:
    rules = (rule("carol", "publish", "configure", objects=("queue:bob", "queue:hers")),)
    rig: Rig = await start(access={"default_exchange": "closed", "rules": rules})
    await rig.registered("bob")
    alice, carol = await rig.client("alice"), await rig.client("carol")
    await alice.ask(Declare, queue={"name": "jobs"})
    assert await alice.send(batch(to="jobs")) == ""
    for to in ({"to": "bob"}, {"receivers": ("bob",)}, {"to": "nobody"}):
        assert await alice.send(batch(**to), restart=True) == "access-refused"
    for sealed in (batch("carol", to="bob"), batch("carol", receivers=("bob",))):
        assert await carol.send(sealed, restart=True) == ""
    assert await carol.send(batch("carol", to="jobs")) == "access-refused"
    # The broker publishes dead letters on Carol's behalf, so that route is refused too.
    for key in ({}, {"dead_letter_key": "jobs"}):
        with pytest.raises(AccessRefused):
            await carol.ask(Declare, queue={"name": "hers", "dead_letter_exchange": "", **key})
    queue = {"name": "hers", "dead_letter_exchange": "", "dead_letter_key": "bob"}
    await carol.ask(Declare, queue=queue)


# --- replaced under a running broker --------------------------------------------------------------


@pytest.fixture
def own(tmp_path: Path) -> Deployment:
    """A deployment whose configuration the test may change."""
    return make_deployment(tmp_path, ["alice", "bob"])


@pytest.fixture
async def live(own: Deployment) -> AsyncIterator[Rig]:
    """A broker that checks often whether its configuration has changed."""
    async with running_broker(own, rereads=True, tls={"reload_seconds": 0.02}) as broker:
        rig = Rig(own, broker)
        yield rig
        for client in rig.clients:
            client.link.abort()


async def until(rig: Rig, counter: str, count: int) -> None:
    async with asyncio.timeout(TIMEOUT):
        while rig.broker.server.status()["server"][counter] < count:
            await asyncio.sleep(0.01)


async def test_rules_are_taken_over_and_a_bad_file_is_refused_whole(
    live: Rig, own: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "ciphermq.server")
    plain = own.config.read_text()
    alice, bob = await live.client("alice"), await live.client("bob")
    await alice.ask(Declare, queue={"name": "jobs"})
    with pytest.raises(AccessRefused):
        await bob.ask(Consume, queue="jobs")
    own.config.write_text(plain + RULES)
    await until(live, "access_reloads", 1)
    await bob.ask(Consume, queue="jobs", credit=10)
    # One good rule more, and one that names no action there is: neither counts.
    more = RULES.partition("[[")[2].replace("@workers", "alice").replace("peek", "peak")
    own.config.write_text(plain + RULES + "[[" + more)
    await until(live, "access_reloads_failed", 1)
    assert 'access.rules, number 2: actions = "peak"' in caplog.text
    assert await bob.ask(Peek, queue="jobs") == []
    assert await alice.ask(Purge, queue="jobs") == 0
    # When the former rules are restored, the log says so, although nothing changes.
    own.config.write_text(plain + RULES)
    async with asyncio.timeout(TIMEOUT):
        while "good again" not in caplog.text:
            await asyncio.sleep(0.01)
    # Without the rule, the consumer is cancelled, and its unacked message is requeued.
    assert await alice.send(batch(to="jobs")) == ""
    await bob.until(lambda: bob.deliveries)
    own.config.write_text(plain)
    await until(live, "access_reloads", 2)
    await bob.until(lambda: bob.cancelled)
    assert bob.cancelled[0].code == "access-refused"
    assert live.broker.queue("jobs") == (1, 0)
    with pytest.raises(AccessRefused):
        await bob.ask(Peek, queue="jobs")


async def test_a_reload_names_the_changed_sections_that_need_a_restart(
    live: Rig, own: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    text = own.config.read_text()
    own.config.write_text(text.replace("# max_queues = 100000", "max_queues = 7") + RULES)
    assert load_server_settings(own.config).limits.max_queues == 7
    await until(live, "access_reloads", 1)
    assert re.search("sections=.*limits", caplog.text)


@pytest.mark.needs("cluster")
async def test_a_reload_advises_a_move_if_the_engine_has_changed(
    live: Rig, own: Deployment, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = (
        '\n[database]\nhost = "127.0.0.1"\npassword = "secret"\n'
        '[engine]\nkind = "rabbitmq"\naddresses = ["127.0.0.1:1"]\npassword = "secret"\n'
    )
    own.config.write_text(own.config.read_text().replace("\n[engine]\n", cluster) + RULES)
    assert load_server_settings(own.config).engine.kind == "rabbitmq"
    await until(live, "access_reloads", 1)
    assert "ciphermq engine move" in caplog.text
    assert "restart the broker" not in caplog.text


@pytest.mark.parametrize("half", ["", "[server]\n", "[access]\n"])
async def test_only_a_requested_reload_drops_the_whole_section(live, own, caplog, half):
    alice, bob = await live.client("alice"), await live.client("bob")
    await bob.ask(Declare, queue={"name": "jobs"})
    closed = '\n[access]\ndefault_exchange = "closed"\n'
    own.config.write_text(own.config.read_text().replace("\n[access]\n", closed))
    await until(live, "access_reloads", 1)
    own.config.write_text(half)
    await until(live, "access_reloads_failed", 1)
    question = {"client": "alice", "action": "publish", "object": "queue:jobs"}
    assert not (await alice.ask(CheckAccess, **question))["allowed"]
    assert "SIGHUP" in caplog.text
    assert "allow more" not in caplog.text
    live.broker.server._access_rules.reload_soon()
    await until(live, "access_reloads", 2)
    assert (await alice.ask(CheckAccess, **question))["allowed"]
    assert re.search("allow more.*publish to every queue", caplog.text)


async def test_a_suggested_rule_takes_no_right_away(live, own):
    alice, bob = await live.client("alice"), await live.client("bob")
    await alice.ask(Declare, queue={"name": "hers"})
    await bob.ask(Declare, queue={"name": "his"})
    with pytest.raises(AccessRefused) as refused:
        await bob.ask(Peek, queue="hers")
    suggested = re.search(r"\{clients.*\}", str(refused.value))[0]
    section = f"\n[access]\nrules = [{suggested}]\n"
    own.config.write_text(own.config.read_text().replace("\n[access]\n", section))
    await until(live, "access_reloads", 1)
    assert await bob.ask(Peek, queue="hers") == []
    await bob.ask(Consume, queue="his")
    await bob.ask(Declare, queue={"name": "another"})
    with pytest.raises(AccessRefused):
        await bob.ask(Consume, queue="hers")


# --- asked ----------------------------------------------------------------------------------------


async def test_a_check_answers_as_the_broker_would(start: Callable[..., Any]) -> None:
    granted = rule("bob", "consume", "publish", objects=("queue:jobs", "exchange:news"))
    rig: Rig = await start(access={"rules": (granted,)})
    alice, bob, admin = [await rig.registered(name) for name in ("alice", "bob", "admin")]
    await alice.ask(Declare, queue={"name": "jobs"})
    await alice.ask(Declare, exchange={"name": "news"})

    async def check(client: str, action: str, wanted: str) -> tuple[bool, str]:
        found = await admin.ask(CheckAccess, client=client, action=action, object=wanted)
        assert bool(found["rule"]) <= (not found["allowed"])
        return found["allowed"], found["reason"]

    assert (await check("bob", "consume", "queue:jobs"))[1].startswith("rule 1 ")
    assert (await check("bob", "consume", "exchange:news"))[0]
    assert not (await check("bob", "configure", "exchange:news"))[0]
    assert not (await check("bob", "configure", "queue:new"))[0]
    assert await check("alice", "consume", "queue:jobs") == (True, "its owner may")
    assert await check("alice", "configure", "queue:new") == (True, "everyone may")
    assert await check("alice", "publish", "queue:bob") == (True, "everyone may")
    assert await check("alice", "consume", "queue:bob") == (False, "only its owner may")
    assert await check("alice", "administer", "broker") == (False, "only an administrator may")
    assert await check("admin", "purge", "queue:jobs") == (True, "an administrator may")
    assert "dead-letter" in (await check("alice", "configure", "queue:dead.x"))[1]
    for bad in (
        ("bob", "purge", "exchange:news"),
        ("b b", "peek", "queue:j"),
        ("bob", "peek", "j"),
    ):
        with pytest.raises(BadRequest):
            await check(*bad)
    assert (await bob.ask(CheckAccess, client="bob", action="peek", object="queue:jobs"))["rule"]
    with pytest.raises(AccessRefused):
        await bob.ask(CheckAccess, client="alice", action="peek", object="queue:jobs")
    await bob.ask(Bind, exchange="news", queue="bob", routing_key="k")
