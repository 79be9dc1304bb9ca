"""What clients of a cluster can do while a server can't reach PostgreSQL."""

from __future__ import annotations

import asyncio
import secrets
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from ciphermq import Client, connect
from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine
from ciphermq.crypto import group_records
from ciphermq.errors import (
    AccessRefused,
    KeyRecordRevoked,
    PreconditionFailed,
    Unavailable,
    UnknownReceiver,
)
from ciphermq.protocol.cmq2.frames import Fetch, KeyGet
from ciphermq.protocol.grouprecord import GroupRecord
from ciphermq.server.catalog import AtRestKey, PostgresCatalog
from ciphermq.server.server import Server
from ciphermq.server.settings import DatabaseSection
from cluster.helpers.rabbitmq_kit import options
from support.queues.broker import Broker
from support.queues.deployment import Deployment, make_deployment
from support.rabbit.rabbitmq import Vhost
from support.sql.postgres import PASSWORD, USER, DatabaseLink, Postgres, database_link
from support.waiting import TIMEOUT, until_async

# The first test waits for RabbitMQ's start.
pytestmark = [pytest.mark.timeout(500), pytest.mark.extended]

GROUP = "alice/team"


class Site:
    """Two servers of one cluster. Only `linked` loses the database when `link` fails."""

    def __init__(self, deployment: Deployment, link: DatabaseLink, stack: AsyncExitStack) -> None:
        self.deployment, self.link, self._stack = deployment, link, stack
        self.linked: Broker
        self.direct: Broker

    async def server(self, home: Path, vhost: Vhost, port: int, database: str) -> Broker:
        home.mkdir()
        crl = Path(shutil.copy(self.deployment.server_dir / "crl.pem", home))
        sections = {"storage": {"directory": home / "data"}, "tls": {"crl_path": crl}}
        broker = Broker(self.deployment, sections=sections)
        broker.settings.storage.directory.mkdir()
        login = {"host": f"127.0.0.1:{port}", "user": USER, "password": PASSWORD}
        catalog = broker.catalog = PostgresCatalog(
            DatabaseSection.model_validate({**login, "dbname": database}),
            AtRestKey.load(broker.settings.storage.at_rest_key_path),
        )
        broker.engine = RabbitEngine(options(vhost), PostgresTopology(catalog.pool))
        broker.server = Server(broker.settings, broker.engine, catalog)
        await broker.server.start()
        self._stack.push_async_callback(broker.server.stop)
        return broker

    async def join(self, name: str, at: Broker | None = None, **timeouts: float) -> Client:
        limit = {"request_timeout": TIMEOUT, "send_timeout": TIMEOUT, **timeouts}
        url, identity = (at or self.linked).url, self.deployment.load(name)
        return await self._stack.enter_async_context(connect(url, identity=identity, **limit))

    async def heard(self) -> None:
        """Wait until `linked` has all notices so far: each server's arrive in order."""
        notices: list[str] = []
        self.linked.engine.on_group_change(notices.append)
        for broker in (self.direct, self.linked):
            broker.engine.tell_servers(mark := f"crl mark {secrets.token_hex(4)}")
            await until_async(lambda: mark in notices)

    async def settled(self) -> None:
        """Wait until `linked` has read every change so far."""
        await self.heard()
        await until_async(lambda: not self.linked.server.context.keys._unread._unread)

    def restore(self, port: int) -> None:
        self.link.target = port
        self.link.flowing.set()

    def copy_crl(self, broker: Broker) -> None:
        shutil.copy(self.deployment.server_dir / "crl.pem", broker.settings.tls.crl_path)
        broker.server.reread()


@pytest.fixture
async def site(tmp_path: Path, postgres: Postgres, vhost: Vhost) -> AsyncIterator[Site]:
    deployment = make_deployment(tmp_path / "deployment", ["alice", "bob", "carol"])
    database = await postgres.scratch_database()
    async with database_link(postgres.port) as link, AsyncExitStack() as stack:
        site = Site(deployment, link, stack)
        site.linked = await site.server(tmp_path / "linked", vhost, link.port, database)
        site.direct = await site.server(tmp_path / "direct", vhost, postgres.port, database)
        try:
            yield site
        finally:
            site.restore(postgres.port)


async def texts(client: Client, queue: str | None, count: int) -> list[str]:
    async with client.receiver(queue, limit=count, timeout=TIMEOUT) as messages:
        return [message.text async for message in messages]


async def declare_as_at_each_start(bob: Client) -> None:
    await bob.register_key()
    await bob.declare_queue("jobs", max_tries=3)
    await bob.declare_exchange("news", "topic")
    await bob.subscribe("news", "#")


async def ask_and_answer(alice: Client, bob: Client) -> str:
    asking = asyncio.create_task(alice.request("bob", "?", timeout=TIMEOUT))
    async with bob.receiver(limit=1, timeout=TIMEOUT) as messages:
        async for message in messages:
            await message.reply("!")
    return (await asking).text


def kombu_round_trip(site: Site) -> Any:
    """Connect, declare, publish and get, as Celery does with a task."""
    import ciphermq.kombu  # noqa: F401  (it registers the transport)
    from kombu import Connection, Exchange, Producer, Queue

    with Connection(f"{site.linked.url}/?identity={site.deployment.identity('bob')}") as connection:
        queue = Queue("celery", Exchange("celery", "direct"), routing_key="celery")
        Producer(connection).publish(
            1, exchange=queue.exchange, routing_key="celery", declare=[queue]
        )
        with connection.SimpleQueue(queue) as tasks:
            message = tasks.get(timeout=TIMEOUT)
            message.ack()
            return message.payload


@pytest.mark.needs("kombu")
@pytest.mark.parametrize("fault", ["refuses", "hangs"])
async def test_what_needs_nothing_new_goes_on_and_the_rest_waits(
    site: Site, postgres: Postgres, fault: str
) -> None:
    asker, bob = await site.join("alice"), await site.join("bob")
    await declare_as_at_each_start(bob)
    await asker.groups.create(GROUP, ["bob"])
    assert await ask_and_answer(asker, bob) == "!"
    assert await asyncio.to_thread(kombu_round_trip, site) == 1
    await site.settled()
    if fault == "hangs":
        site.link.flowing.clear()
    else:
        site.link.switch(None)

    alice, bob, carol = [await site.join(name) for name in ("alice", "bob", "carol")]
    large = secrets.token_hex(limits.MAX_PLAINTEXT)
    waiting = asyncio.gather(
        carol.register_key(),
        alice.declare_queue("new"),
        alice.groups.renew(GROUP),
        alice.sender("bob", queue="jobs").send(large),
        bob.request("bob", "?", timeout=TIMEOUT),  # it needs a reply queue
    )
    to_nobody = asyncio.ensure_future(alice.sender("nobody").send("x"))

    await alice.sender("bob").send("inbox")
    await declare_as_at_each_start(bob)
    await bob.sender("bob", exchange="news", routing_key="a").send("exchange")
    await alice.sender(GROUP).send("group")
    assert await texts(bob, None, 2) == ["inbox", "exchange"]
    assert await texts(bob, GROUP, 1) == ["group"]
    assert await ask_and_answer(asker, bob) == "!"
    assert await asyncio.to_thread(kombu_round_trip, site) == 1

    await until_async(lambda: site.linked.catalog.stats()["available"] == 0)
    sender = alice.sender("carol", timeout=TIMEOUT)
    to_carol = await sender.post("x")
    await until_async(lambda: isinstance(sender.refusal, Unavailable))
    to_carol.cancel()
    assert not waiting.done()
    assert not to_nobody.done()

    site.restore(postgres.port)
    async with bob.receiver(limit=1, timeout=TIMEOUT) as messages:
        async for message in messages:
            await message.reply("!")
    await waiting
    assert await texts(bob, "jobs", 1) == [large]
    with pytest.raises(UnknownReceiver):
        await to_nobody


async def test_a_server_that_is_cut_off_uses_nothing_that_another_has_replaced(
    site: Site, postgres: Postgres
) -> None:
    owner, bob, carol = [await site.join(name, site.direct) for name in ("alice", "bob", "carol")]
    for client in (owner, bob, carol):
        await client.register_key()
    await owner.groups.create(GROUP, ["bob", "carol"])
    await site.settled()
    keys = site.linked.server.context.keys
    stays, removed = await site.join("bob"), await site.join("carol")
    staying = asyncio.create_task(texts(stays, GROUP, 1))
    leaving = asyncio.create_task(texts(removed, GROUP, 1))
    await until_async(lambda: site.linked.server.status()["server"]["consumers"] == 2)
    site.link.switch(None)
    for name in ("alice", "bob", "carol", GROUP):  # all were registered at the other server
        assert await keys.get(name)

    await owner.groups.remove(GROUP, "carol")
    await bob.rotate_key()
    await site.heard()
    await until_async(lambda: site.linked.server.status()["server"]["consumers"] == 0)
    asker = await site.join("alice")
    for name in (GROUP, "bob"):
        with pytest.raises(Unavailable):
            await asker.ask(KeyGet, client=name)
    with pytest.raises(Unavailable):
        await (await site.join("carol")).ask(Fetch, queue=GROUP, messages=1)
    assert (await asker.key_record("carol")).client == "carol"
    await owner.sender(GROUP).send("after the removal")

    site.restore(postgres.port)
    assert await staying == ["after the removal"]
    with pytest.raises(AccessRefused):
        await leaving


async def test_a_server_that_is_cut_off_does_not_hide_a_revocation(site: Site) -> None:
    for name in ("bob", "carol"):
        async with connect(site.direct.url, identity=site.deployment.load(name)) as client:
            await client.register_key()
    await site.settled()
    alice, keys = await site.join("alice"), site.linked.server.context.keys
    site.link.switch(None)
    assert await alice.ask(KeyGet, client="carol")
    site.deployment.revoke("carol")
    site.copy_crl(site.direct)
    await until_async(lambda: keys._missing_crl)
    with pytest.raises(Unavailable):
        await alice.ask(KeyGet, client="carol")

    site.copy_crl(site.linked)
    await until_async(lambda: not keys._missing_crl)
    alice = await site.join("alice")
    await alice.sender("bob").send("x")
    with pytest.raises(KeyRecordRevoked):
        await alice.sender("carol").send("x")


async def test_two_servers_accept_only_one_of_two_changes_of_a_group(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice = await site.join("alice")
    first = await alice.groups.create(GROUP)
    fields = {name: getattr(first, name) for name in GroupRecord.__struct_fields__}
    both_have_read, changes = asyncio.Barrier(2), []

    async def make_inbox(*_: object) -> None:
        await both_have_read.wait()

    for step, broker in enumerate((site.linked, site.direct), 1):
        keys = broker.server.context.keys
        monkeypatch.setattr(keys, "_make_inbox", make_inbox)
        record = GroupRecord(**fields | {"version": first.version + step})
        signed = group_records.make(alice.identity.signer, record)
        changes.append(keys.put_group(GROUP, signed, first.version, now_ms()))
    outcomes = await asyncio.gather(*changes, return_exceptions=True)
    refused = [isinstance(outcome, PreconditionFailed) for outcome in outcomes]
    assert sorted(refused) == [False, True]
    assert (await alice.groups.show(GROUP)).version == first.version + 1 + refused.index(False)


async def test_a_removal_counts_at_a_server_that_gets_no_notice(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, carol = await site.join("alice", site.direct), await site.join("carol")
    await carol.register_key()
    await owner.groups.create(GROUP, ["carol"])
    await site.settled()
    leaving = asyncio.create_task(texts(carol, GROUP, 1))
    await until_async(lambda: site.linked.server.status()["server"]["consumers"] == 1)
    monkeypatch.setattr(site.direct.engine, "tell_servers", lambda _: None)
    await owner.groups.remove(GROUP, "carol")
    with pytest.raises(AccessRefused):
        await leaving


async def test_a_group_whose_row_is_damaged_can_be_deleted(site: Site, postgres: Postgres) -> None:
    alice = await site.join("alice")
    await alice.groups.create(GROUP)
    database = site.linked.catalog._database.dbname
    await postgres.execute("UPDATE ciphermq_keys SET sealed = 'damaged'", database)
    await alice.groups.delete(GROUP)
    with pytest.raises(UnknownReceiver):
        await alice.groups.show(GROUP)
