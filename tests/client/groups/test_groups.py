"""Groups over a real broker: several identities consume one queue, and nobody adds another."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq import Client, Inbox, Message, Outbox
from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.client.receiving.opening import group_keys
from ciphermq.crypto import fips
from ciphermq.crypto.pki.authority import REVOCATION_LIST
from ciphermq.crypto.sealing.groups import GroupKey, wrap
from ciphermq.crypto.sealing.seal import ReceiverKey
from ciphermq.errors import (
    AccessRefused,
    CipherMQError,
    KeyRecordExpired,
    KeyRecordForged,
    KeyRecordRolledBack,
    KeyRecordSwapped,
    NotFound,
    PreconditionFailed,
    ResourceLimit,
    UnknownReceiver,
    UsageError,
    WaitTimeout,
)
from ciphermq.identity import enrol
from ciphermq.protocol import grouprecord, ids
from ciphermq.protocol.message import REPLY_HEADER, REQUEST_HEADER
from ciphermq.protocol.suites import TAG_SIZE, Suite
from ciphermq.protocol.topology import Binding, ExchangeSpec, ExchangeType
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.queues.engines import client_only
from support.security.groups import altered
from support.waiting import TIMEOUT

pytestmark = [pytest.mark.both_engines, pytest.mark.extended]

Join = Callable[..., Awaitable[Client]]
GROUP = "alice/jobs"


@pytest.fixture
async def carol(deployment: Deployment, join: Join) -> Client:
    """A third client, with an inbox."""
    deployment.add("carol")
    client = await join("carol")
    await client.register_key()
    return client


@pytest.fixture
async def shop(deployment: Deployment, join: Join) -> Client:
    """A client that sends to the group, and is not in it."""
    deployment.add("shop")
    return await join("shop")


async def some(
    client: Client, count: int, queue: str = GROUP, timeout: float = TIMEOUT
) -> list[str]:
    """The next messages of the queue, acknowledged."""
    async with client.receiver(queue, limit=count, timeout=timeout) as messages:
        return [message.text async for message in messages]


def install_crl(deployment: Deployment, client: Client) -> None:
    """The client gets the newest CRL."""
    text = (deployment.ca_dir / REVOCATION_LIST).read_bytes()
    client.identity.install_crl(x509.load_pem_x509_crl(text).public_bytes(Encoding.DER))


def serve(monkeypatch: pytest.MonkeyPatch, broker: Broker, record: bytes) -> None:
    """The broker answers every request for a key with this record."""

    async def get(client: str) -> bytes:
        return record

    monkeypatch.setattr(broker.server.context.keys, "get", get)


async def test_two_members_share_a_queue_and_one_is_killed(
    broker: Broker, alice: Client, bob: Client, carol: Client, shop: Client, join: Join
) -> None:
    group = await alice.groups.create(GROUP, ["bob", "carol"])
    assert group.clients == ("alice", "bob", "carol")
    doomed = await join("carol")
    got: list[str] = []
    async with doomed.receiver(GROUP, prefetch=1) as first, AsyncExitStack() as later:
        # Bob subscribes afterwards: the first subscriber can get all twenty messages.
        await shop.sender(GROUP).send("0")
        held = await first.next()
        second = await later.enter_async_context(bob.receiver(GROUP))
        await asyncio.gather(*(shop.sender(GROUP).send(str(number)) for number in range(1, 20)))
        assert held is not None
        assert (held.sender, held.verified) == ("shop", True)
        doomed._context.connection._opener = asyncio.Future  # so that it never connects again
        for session in list(broker.server.context.sessions):
            if session.client == "carol":
                session.connection.abort()
        async with asyncio.timeout(TIMEOUT):
            while len(got) < 20:
                message = await second.next()
                assert message is not None
                got.append(message.text)
                message.ack()
    assert sorted(got, key=int) == [str(number) for number in range(20)]


async def test_a_member_added_later_opens_what_waited(
    alice: Client, bob: Client, carol: Client, shop: Client
) -> None:
    first = await alice.groups.create(GROUP, ["bob"])
    await shop.sender(GROUP).send("to the first key")
    second = await alice.groups.remove(GROUP, "bob")
    assert second.key_id != first.key_id
    shop._key_cache.discard(GROUP)
    await shop.sender(GROUP).send("to the second")
    third = await alice.groups.add(GROUP, "carol")
    assert (third.key_id, third.clients) == (second.key_id, ("alice", "carol"))
    assert await some(carol, 2) == ["to the first key", "to the second"]


@client_only
async def test_the_owners_own_client_uses_the_new_key_at_once(alice: Client, bob: Client) -> None:
    await alice.groups.create(GROUP, ["bob"])
    (old,) = await alice._sealer.keys([GROUP])
    new = await alice.groups.remove(GROUP, "bob")
    (key,) = await alice._sealer.keys([GROUP])
    assert old.key_id != key.key_id == new.key_id


async def test_a_removed_member_can_neither_consume_nor_open_later_messages(
    broker: Broker, alice: Client, bob: Client, carol: Client, shop: Client
) -> None:
    await alice.groups.create(GROUP, ["bob", "carol"])
    await shop.sender(GROUP).send("before")
    async with bob.receiver(GROUP) as messages:
        before = await messages.next()
        assert before is not None
        before.ack()
        await alice.groups.remove(GROUP, "bob")
        with pytest.raises(AccessRefused, match=r"consume.*'alice/jobs'"):
            await messages.next()
    with pytest.raises(AccessRefused, match="members"):
        await bob.fetch(GROUP)
    shop._key_cache.discard(GROUP)
    # An exchange or a hostile broker can still deliver the group's messages to Bob.
    await shop.sender(GROUP, queue="bob").send("after")
    async with bob.receiver("bob") as messages:
        waiting = asyncio.create_task(messages.next())
        await broker.reaches("dead.bob", 1, 0)
        messages.stop()
        assert await waiting is None
    (row,) = await bob.peek("dead.bob")
    assert row["dead"]["reason"] == "not-for-this-receiver"
    # Once Bob is added again, he gets the key. A client fetches a record at most once a second, so
    # clear his cache.
    bob._unsealer.groups._newest.discard(GROUP)
    await alice.groups.add(GROUP, "bob")
    await bob.redrive("dead.bob")
    assert await some(bob, 1, "bob") == ["after"]


async def test_a_removed_members_fetched_message_is_requeued(
    broker: Broker, alice: Client, bob: Client, shop: Client
) -> None:
    await alice.groups.create(GROUP, ["bob"])
    await shop.sender(GROUP).send("an order")
    (fetched,) = await bob.fetch(GROUP)
    await alice.groups.remove(GROUP, "bob")
    await broker.holds(GROUP, 1, 0)
    fetched.ack()
    await broker.until(lambda broker: broker.server.context.counters["acks"] == 1)
    while not (messages := await alice.fetch(GROUP)):
        assert broker.differs("`fetch`")
        await asyncio.sleep(0.05)
    (message,) = messages
    assert message.text == "an order"
    message.ack()
    await broker.reaches(GROUP, 0, 0)


@client_only
async def test_what_a_hostile_broker_serves_is_refused(
    broker: Broker,
    alice: Client,
    bob: Client,
    carol: Client,
    shop: Client,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    await alice.groups.create(GROUP, ["bob", "carol"])
    get = broker.server.context.keys.get
    old = await get(GROUP)
    other = await alice.groups.create("alice/others", ["carol"])
    others = await get(other.group)
    await alice.groups.remove(GROUP, "carol")
    new = await get(GROUP)
    await shop.sender(GROUP).send("the newest record was seen")
    key = GroupKey.create(other.suite)
    carols = carol.identity.current_key
    outsider = wrap(
        GROUP, key, ReceiverKey("carol", carols.key_id, carols.suite, carols.public_key)
    )
    members = (*grouprecord.parse(new).record.members, outsider)
    for record, error in (
        (old, KeyRecordRolledBack),
        (others, KeyRecordSwapped),
        (altered(new, members=members), KeyRecordForged),
    ):
        serve(monkeypatch, broker, record)
        shop._key_cache.discard(GROUP)
        with pytest.raises(error):
            await shop.sender(GROUP).send("nobody gets this")
        if error is not KeyRecordRolledBack:
            with pytest.raises(error):
                await alice.groups.show(GROUP)
    # The owner goes on from its own record, and not from the old one.
    serve(monkeypatch, broker, old)
    with pytest.raises(PreconditionFailed, match="changed"):
        await alice.groups.renew(GROUP)
    own = grouprecord.parse(alice.identity.groups.read(GROUP)).record
    assert own.members == grouprecord.parse(new).record.members


async def test_only_members_answer_requests(
    alice: Client, bob: Client, carol: Client, shop: Client
) -> None:
    await alice.groups.create(GROUP, ["bob"])

    async def answer(message: Message) -> None:
        number = message.headers[REQUEST_HEADER]
        queue = ids.reply_queue("shop", number.partition(".")[0])
        await carol.sender("shop", queue=queue).send("forged", headers={REPLY_HEADER: number})
        await message.reply("done")

    receiver = bob.receiver(GROUP)
    task = asyncio.create_task(receiver.run(answer))
    for _ in range(2):
        reply = await shop.request(GROUP, "?", timeout=TIMEOUT)
        assert (reply.sender, reply.text) == ("bob", "done")
    receiver.stop()
    await task
    # A member that was added after the request's group record can answer too.
    asking = asyncio.create_task(shop.request(GROUP, "?", timeout=TIMEOUT))
    await alice.groups.add(GROUP, "carol")
    async with carol.receiver(GROUP, limit=1) as messages:
        async for message in messages:
            await message.reply("carol's")
    assert (await asking).text == "carol's"


async def test_members_open_a_groups_message_in_their_own_queues(
    broker: Broker, alice: Client, bob: Client, carol: Client, shop: Client
) -> None:
    await alice.groups.create(GROUP, ["bob", "carol"])
    await broker.engine.declare_exchange(ExchangeSpec("news", ExchangeType.FANOUT, "shop"))
    for queue in ("bob", "carol", GROUP):
        await broker.engine.bind(Binding("news", queue))
    await shop.sender(GROUP, exchange="news").send("read all about it")
    for client, queue in ((bob, "bob"), (carol, "carol"), (carol, GROUP)):
        assert await some(client, 1, queue) == ["read all about it"]


@client_only
async def test_a_groups_message_passes_through_outbox_and_inbox(
    alice: Client, bob: Client, shop: Client, tmp_path_factory: pytest.TempPathFactory
) -> None:
    await alice.groups.create(GROUP, ["bob"])
    place = tmp_path_factory.mktemp("stores")
    with Outbox(place / "out", plaintext=True) as outbox, Inbox(place / "in") as inbox:
        outbox.add("kept", to=GROUP)
        assert await shop.drain(outbox, limit=TIMEOUT) == 1
        async with bob.receiver(GROUP, inbox=inbox, limit=1, timeout=TIMEOUT) as messages:
            assert [message.text async for message in messages] == ["kept"]


# --- keys that are missing ------------------------------------------------------------------------


@pytest.mark.differs("delivery attempts")
async def test_a_batch_for_an_invented_key_is_dead_lettered(
    broker: Broker,
    alice: Client,
    bob: Client,
    shop: Client,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("ciphermq.client.receiving.opening.unseal.GROUP_KEY_PAUSE", 0.01)
    group = await alice.groups.create(GROUP, ["bob"])
    invented = GroupKey.create(group.suite).opener()
    wrong = ReceiverKey(GROUP, invented.key_id, invented.suite, invented.public_key)

    async def keys(_: object) -> list[ReceiverKey]:
        return [wrong]

    honest = shop._sealer.keys
    monkeypatch.setattr(shop._sealer, "keys", keys)
    await shop.sender(GROUP).send("bad")
    monkeypatch.setattr(shop._sealer, "keys", honest)
    await shop.sender(GROUP).send("good")
    # The batch doesn't stop the member, and uses no delivery attempts.
    assert await some(bob, 1) == ["good"]
    redeliveries = 0
    while redeliveries <= limits.MAX_TRIES:
        with pytest.raises(WaitTimeout):
            await some(bob, 1, timeout=1)
        await broker.reaches(GROUP, 1, 0)
        (row,) = await alice.peek(GROUP)
        redeliveries = row["redeliveries"]
    # A record that was made long after the batch proves that there was no such key.
    monkeypatch.setattr(group_keys, "_CLOCKS_MS", 0)
    await alice.groups.renew(GROUP)
    with pytest.raises(WaitTimeout):
        await some(bob, 1, timeout=2)
    (row,) = await alice.peek(f"dead.{GROUP}")
    assert row["dead"]["reason"] == "unknown-key"


@pytest.mark.embedded_only("deletes a row of the SQLite catalog")
async def test_a_member_without_a_valid_key_record_gets_the_secret_later(
    deployment: Deployment, broker: Broker, alice: Client, bob: Client, carol: Client, shop: Client
) -> None:
    await alice.groups.create(GROUP, ["bob", "carol"])
    forget = "DELETE FROM keys WHERE client = 'bob'"
    await broker.catalog.call(lambda connection: connection.execute(forget))
    group = await alice.groups.remove(GROUP, "carol")
    (owner, member) = group.members
    assert (owner.client, member.client, member.secret) == ("alice", "bob", None)
    await shop.sender(GROUP).send("waits for bob")
    assert await bob.fetch(GROUP) == []
    await bob.register_key()
    await alice.groups.renew(GROUP)
    assert await some(bob, 1) == ["waits for bob"]


@client_only
async def test_a_group_uses_p256_in_fips_mode(
    deployment: Deployment, join: Join, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fips, "active", lambda: True)
    deployment.add("carol")
    deployment.add("dave")
    carol, dave = await join("carol"), await join("dave")
    await dave.register_key()
    group = await carol.groups.create("carol/jobs", ["dave"])
    assert group.suite is Suite.P256
    await carol.sender("carol/jobs").send("approved")
    assert await some(dave, 1, "carol/jobs") == ["approved"]


@client_only
async def test_a_group_changes_over_to_fips_mode(
    deployment: Deployment,
    alice: Client,
    bob: Client,
    shop: Client,
    join: Join,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first = await alice.groups.create(GROUP, ["bob"])
    await shop.sender(GROUP).send("to the first key")
    settings = deployment.identity("alice") / "identity.toml"
    settings.write_text(settings.read_text().replace(first.suite.name, "P256"))
    twin = await join("alice")
    second = await twin.groups.renew(GROUP)
    assert (first.suite, second.suite) == (Suite.MLKEM768_X25519, Suite.P256)
    assert (await twin.groups.renew(GROUP)).key_id == second.key_id
    shop._key_cache.discard(GROUP)
    await shop.sender(GROUP).send("to the second")
    deployment.suite = Suite.P256
    deployment.add("carol")
    carol = await join("carol")
    await carol.register_key()
    await twin.groups.add(GROUP, "carol")
    with monkeypatch.context() as mode:
        mode.setattr(fips, "active", lambda: True)
        assert await some(carol, 1) == ["to the second"]
    assert await some(bob, 1) == ["to the first key"]


# --- owners ---------------------------------------------------------------------------------------


async def test_invalid_group_operations_raise_clear_errors(
    alice: Client, bob: Client, shop: Client
) -> None:
    with pytest.raises(UnknownReceiver, match="groups create alice/jobs"):
        await shop.sender(GROUP).send("?")
    with pytest.raises(UnknownReceiver, match="groups create"):
        await alice.groups.add(GROUP, "bob")
    with pytest.raises(UnknownReceiver, match="'nobody'"):
        await alice.groups.create(GROUP, ["nobody"])
    await alice.groups.create(GROUP, ["bob"])
    for wrong, sentence in (
        (alice.groups.create(GROUP), "already"),
        (alice.groups.create("jobs"), "group"),
        (alice.groups.create("alice/replies-1"), "group"),
        (alice.groups.create("alice/other", days=366), "365.*366"),
        (bob.groups.add(GROUP, "bob"), "'alice'.*'bob'"),
        (alice.groups.remove(GROUP, "shop"), "'shop'"),
        (alice.groups.remove(GROUP, "alice"), "'alice'.*'alice/jobs'"),
        (alice.groups.add(GROUP, "b b"), "client id"),
    ):
        with pytest.raises(UsageError, match=sentence):
            await wrong
    with pytest.raises(AccessRefused, match="group"):
        await alice.delete_queue(GROUP)
        await bob.declare_queue(GROUP)


async def test_a_foreign_queue_with_the_groups_name_prevents_its_creation(
    alice: Client, bob: Client
) -> None:
    await bob.declare_queue(GROUP)
    with pytest.raises(PreconditionFailed, match="'bob'"):
        await alice.groups.create(GROUP)


async def test_members_survive_a_restart_of_the_broker(
    broker: Broker, alice: Client, bob: Client, shop: Client
) -> None:
    await alice.groups.create(GROUP, ["bob"])
    await shop.sender(GROUP).send("stored")
    await broker.restart()
    assert await some(bob, 1) == ["stored"]


async def test_concurrent_changes_by_two_copies_of_the_owner_both_apply(
    deployment: Deployment, alice: Client, bob: Client, carol: Client, join: Join
) -> None:
    twin = await join("alice")
    await alice.groups.create(GROUP, ["bob"])
    await asyncio.gather(alice.groups.add(GROUP, "carol"), twin.groups.remove(GROUP, "bob"))
    assert (await alice.groups.show(GROUP)).clients == ("alice", "carol")


@client_only
async def test_records_are_renewed_in_time(
    deployment: Deployment,
    broker: Broker,
    alice: Client,
    bob: Client,
    carol: Client,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first = await alice.groups.create(GROUP, ["bob", "carol"], days=1)
    assert first.not_after_ms - first.not_before_ms == limits.DAY * 1000
    await alice.groups.keep()
    assert await alice.groups.show(GROUP) == first
    # With the next CRL, a revoked member loses the present key, if not at once.
    deployment.revoke("bob")
    install_crl(deployment, alice)
    with monkeypatch.context() as hostile:
        serve(hostile, broker, b"no record")
        await alice.groups.keep()
    await alice.groups.keep()
    second = await alice.groups.show(GROUP)
    assert second.key_id != first.key_id
    assert [member.client for member in second.members if member.secret] == ["alice", "carol"]
    # Any CRL is a reason to look at the members again.
    await asyncio.sleep(1)  # a CRL's date has whole seconds, and must not be in the future
    deployment.authority.issue_crl(now_ms=now_ms() + limits.CLOCK_SKEW * 1000)
    install_crl(deployment, alice)
    await alice.groups.keep()
    third = await alice.groups.show(GROUP)
    assert (third.version > second.version, third.key_id) == (True, second.key_id)


@pytest.mark.parametrize("hidden", [False, True])
@client_only
async def test_revoking_a_members_former_certificate_changes_the_group_key(
    deployment: Deployment,
    broker: Broker,
    alice: Client,
    bob: Client,
    monkeypatch: pytest.MonkeyPatch,
    hidden: bool,
) -> None:
    first = await alice.groups.create(GROUP, ["bob"])
    old = bob.identity.certificate.serial_number
    enrol.renew(deployment.identity("bob"), authority=deployment.authority, now_ms=now_ms())
    renewed = deployment.load("bob")
    bob_has = renewed.make_key_record(now_ms())
    await broker.server.context.keys.put("bob", bob_has, now_ms())
    second = await alice.groups.renew(GROUP)
    assert second.key_id == first.key_id
    assert {old, renewed.certificate.serial_number} < {*second.certificates}
    deployment.authority.issue_crl(now_ms=now_ms(), revoke=[old])
    install_crl(deployment, alice)
    if hidden:
        get = broker.server.context.keys.get

        async def hide(client: str) -> bytes:
            if client == "bob":
                raise NotFound("a hostile broker says so")
            return await get(client)

        monkeypatch.setattr(broker.server.context.keys, "get", hide)
    third = await alice.groups.renew(GROUP)
    assert third.key_id != first.key_id
    assert old not in third.certificates
    assert [member.client for member in third.members if member.secret] == (
        ["alice"] if hidden else ["alice", "bob"]
    )
    assert (await alice.groups.renew(GROUP)).key_id == third.key_id


@client_only
async def test_an_expired_group_record_stops_senders_only(
    broker: Broker, alice: Client, bob: Client, shop: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await alice.groups.create(GROUP, ["bob"], days=1)
    await shop.sender(GROUP).send("in time")
    from ciphermq.client.peer_keys import records

    later = records.now_ms() + 2 * limits.DAY * 1000
    monkeypatch.setattr(records, "now_ms", lambda: later)
    shop._key_cache.discard(GROUP)
    with pytest.raises(KeyRecordExpired, match="groups renew"):
        await shop.sender(GROUP).send("too late")
    assert await some(bob, 1) == ["in time"]


@client_only
async def test_a_short_connection_renews_what_is_due(
    deployment: Deployment, alice: Client, bob: Client, join: Join
) -> None:
    versions = [(await alice.groups.create(GROUP)).version]
    enrol.renew(deployment.identity("alice"), authority=deployment.authority, now_ms=now_ms())
    for _ in range(2):
        await (await join("alice")).close()
        versions.append((await bob.groups.show(GROUP)).version)
    assert versions[0] < versions[1] == versions[2]


async def test_a_deleted_group_takes_no_messages_and_is_recreated_with_a_new_key(
    broker: Broker, alice: Client, bob: Client, shop: Client
) -> None:
    old = await alice.groups.create(GROUP, ["bob"])
    await shop.sender(GROUP).send("lost")
    assert await alice.groups.delete(GROUP) == 1
    assert await alice.groups.names() == []
    with pytest.raises(CipherMQError, match="inbox"):
        await shop.sender(GROUP).send("?")
    shop._key_cache.discard(GROUP)
    with pytest.raises(UnknownReceiver):
        await shop.sender(GROUP).send("?")
    with pytest.raises(UnknownReceiver):
        await alice.groups.add(GROUP, "bob")
    await broker.restart()
    with pytest.raises(AccessRefused, match="group"):
        await bob.declare_queue(GROUP)
    new = await alice.groups.create(GROUP, ["bob"])
    assert new.key_id != old.key_id
    assert len(new.former_keys) == TAG_SIZE
    await shop.sender(GROUP).send("again")
    assert await some(bob, 1) == ["again"]


async def test_deleted_groups_do_not_count(alice: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_GROUPS", 2)
    for number in range(4):
        await alice.groups.create(f"alice/job-{number}")
        await alice.groups.delete(f"alice/job-{number}")
    await alice.groups.create("alice/a")
    await alice.groups.create("alice/b")
    with pytest.raises(ResourceLimit, match=r"'alice'.* 2 "):
        await alice.groups.create("alice/c")


async def test_the_refusal_of_a_missing_group_says_who_makes_it(alice: Client, bob: Client) -> None:
    with pytest.raises(AccessRefused, match="'alice' makes it with `ciphermq groups create`"):
        await bob.fetch("alice/later")
    await alice.groups.create("alice/later", ["bob"])
    await alice.sender("alice/later").send("without a rule")
    assert [message.text for message in await bob.fetch("alice/later")] == ["without a rule"]
