"""Two copies of a group's owner agree on its members, its renewal, its deletion and a new key."""

from __future__ import annotations

import shutil
from contextlib import AsyncExitStack, contextmanager

import pytest

from ciphermq import connect
from ciphermq.errors import (
    KeyRecordRevoked,
    KeyRecordRolledBack,
    NotFound,
    UnknownReceiver,
    UsageError,
)
from ciphermq.identity import bundle, enrol
from ciphermq.identity.identity import Identity
from ciphermq.protocol import grouprecord
from client.groups.test_group_log import carol, keys_of, refusing
from support.machine.passing_days import calendar
from support.queues.deployment import now_ms
from support.waiting import TIMEOUT, until_async

pytestmark = [pytest.mark.both_engines, pytest.mark.extended]

__all__ = ["calendar", "carol"]

GROUP = "alice/jobs"


@pytest.fixture
async def copy_of_alice(deployment, broker, alice, tmp_path_factory):
    """Return a function that copies alice's identity as it is now, and connects the copy."""
    async with AsyncExitStack() as stack:

        async def connected(identity=None):
            if identity is None:
                identity = tmp_path_factory.mktemp("copy") / "alice"
                shutil.copytree(deployment.identity("alice"), identity)
            client = await stack.enter_async_context(connect(broker.url, identity=identity))
            await client._context.maintenance.started()
            return client

        yield connected


@contextmanager
def calling_deleted(broker):
    """The broker lies that the group was deleted."""
    keys = broker.server.context.keys
    honest = keys.get

    async def get(name):
        if name == GROUP:
            raise NotFound("says the broker")
        return await honest(name)

    async def is_deleted(*_):
        return True

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(keys, "get", get)
        patch.setattr(keys, "is_deleted", is_deleted)
        yield


@contextmanager
def dropping(broker):
    """The broker confirms records, and doesn't store them."""

    async def drop(*_):
        return False

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(broker.server.context.keys, "put_group", drop)
        yield


def stored(client):
    return grouprecord.parse(client.identity.groups.read(GROUP)).record


# --- taking a group over --------------------------------------------------------------------------


async def test_senders_refuse_the_record_of_a_copy_that_has_missed_a_member_altogether(
    broker, alice, bob, copy_of_alice
):
    first = await alice.groups.create(GROUP)
    stale = await copy_of_alice()
    with dropping(broker):
        await alice.groups.add(GROUP, "bob")
        removal = await alice.groups.remove(GROUP, "bob")
    await until_async(lambda: now_ms() > removal.version)
    # This record doesn't list bob, but has the key that he was given.
    assert (await stale.groups.renew(GROUP)).key_id == first.key_id
    with pytest.raises(KeyRecordRolledBack):
        await alice.sender(GROUP).send("not for bob")
    await alice.groups.renew(GROUP)
    await alice.sender(GROUP).send("not for bob")


async def test_a_copy_takes_a_group_over_only_when_told_to_renew(alice, bob, copy_of_alice):
    early = await copy_of_alice()
    first = await alice.groups.create(GROUP, ["bob"])
    await early.groups.keep()
    assert await (await copy_of_alice(early.identity.path)).groups.names() == []
    (renewed,) = await early.groups.renew_all()
    assert (renewed.clients, renewed.key_id) == (first.clients, first.key_id)
    assert renewed.version > first.version
    assert await early.groups.names() == [GROUP]


@pytest.mark.embedded_only("sets the clocks")
async def test_an_expired_record_is_taken_over_only_by_name(
    calendar, alice, bob, copy_of_alice, caplog
):
    early = await copy_of_alice()
    first = await alice.groups.create(GROUP, ["bob"], days=8)
    await alice.close()
    for day, is_warned in ((1, False), (7, True), (9, True)):
        caplog.clear()
        calendar.set_clocks(clients=day, broker=day)
        await copy_of_alice(early.identity.path)
        assert ("has renewed one of its groups" in caplog.text) == is_warned
    assert await early.groups.renew_all() == []
    assert f"ciphermq groups renew {GROUP}" in caplog.text
    assert await early.groups.names() == []
    assert (await early.groups.renew(GROUP)).version > first.version


async def test_a_broker_cannot_have_a_group_signed_anew_that_this_copy_has_deleted(
    broker, alice, bob, monkeypatch
):
    await alice.groups.create(GROUP, ["bob"])

    async def keep_group(*_, **__):
        return 0

    monkeypatch.setattr(broker.server.context.keys, "delete_group", keep_group)
    monkeypatch.setattr(broker.server.context.engine, "delete_queue", keep_group)
    await alice.groups.delete(GROUP)
    assert await alice.groups.renew_all() == []
    assert await alice.groups.names() == []


async def test_a_copy_stores_what_another_has_changed(alice, bob, carol, copy_of_alice):
    await alice.groups.create(GROUP, ["bob"])
    other = await copy_of_alice()
    await alice.groups.add(GROUP, "carol")
    last = await alice.groups.remove(GROUP, "bob")
    await other.groups.keep()
    assert stored(other).version == last.version == (await bob.groups.show(GROUP)).version


async def test_a_copy_repeats_a_removal_that_it_has_only_seen(broker, alice, bob, copy_of_alice):
    await alice.groups.create(GROUP, ["bob"])
    witness, stale = await copy_of_alice(), await copy_of_alice()
    keys = broker.server.context.keys
    before = await keys.get(GROUP)
    with dropping(broker):
        await alice.groups.remove(GROUP, "bob")
    await alice.close()

    async def serve_removal(name):
        return alice.identity.groups.read(name)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(keys, "get", serve_removal)
        await witness.groups.keep()
    assert await keys.get(GROUP) == before
    fork = await stale.groups.renew(GROUP)
    with pytest.raises(KeyRecordRolledBack):
        await witness.sender(GROUP).send("not for bob")
    last = await witness.groups.renew(GROUP)
    assert last.clients == ("alice",)
    assert last.public_key not in keys_of(bob, fork)


# --- deletion -------------------------------------------------------------------------------------


async def test_a_deleted_group_stays_deleted(alice, bob, copy_of_alice):
    await alice.groups.create(GROUP, ["bob"])
    other = await copy_of_alice()
    await alice.groups.renew(GROUP)
    await alice.groups.delete(GROUP)
    await other.groups.keep()
    assert await other.groups.renew_all() == await other.groups.names() == []
    for call in (other.groups.renew(GROUP), other.groups.remove(GROUP, "bob")):
        with pytest.raises(UnknownReceiver):
            await call
    await other.groups.keep()
    with pytest.raises(UnknownReceiver):
        await bob.groups.show(GROUP)
    assert other.identity.groups.read(GROUP) is not None
    assert await other.groups.delete(GROUP) == 0
    assert other.identity.groups.read(GROUP) is None


@pytest.mark.parametrize("has_noticed", [False, True])
@pytest.mark.parametrize("creator", ["deleter", "other"])
async def test_both_copies_continue_a_group_that_is_created_anew(
    broker, alice, bob, copy_of_alice, creator, has_noticed
):
    first = await alice.groups.create(GROUP, ["bob"])
    other = await copy_of_alice()
    with refusing(broker):
        await other.groups.remove(GROUP, "bob")
    await alice.groups.delete(GROUP)
    if has_noticed:
        await other.groups.keep()
    await (alice if creator == "deleter" else other).groups.create(GROUP, ["bob"])
    for copy in (other, alice):
        (last,) = await copy.groups.renew_all()
        assert last.clients == ("alice", "bob")
        assert first.public_key not in keys_of(bob, last)


@pytest.mark.parametrize("removal", ["confirmed", "refused", "after the lie"])
@pytest.mark.parametrize("then", ["the old record", "a fork"])
async def test_a_false_deletion_costs_no_removal_and_no_key(
    broker, alice, bob, carol, copy_of_alice, removal, then
):
    first = await alice.groups.create(GROUP, ["bob", "carol"])
    stale = await copy_of_alice()
    signed = [first]
    if removal == "confirmed":
        with dropping(broker):
            signed.append(await alice.groups.remove(GROUP, "bob"))
    elif removal == "refused":
        with refusing(broker) as kept:
            await alice.groups.remove(GROUP, "bob")
        signed += kept
    with calling_deleted(broker):
        await alice.groups.keep()
        assert await alice.groups.names() == []
        if removal == "after the lie":
            with pytest.raises(UnknownReceiver):
                await alice.groups.remove(GROUP, "bob")
    if then == "a fork":
        signed.append(await stale.groups.renew(GROUP))
    with pytest.raises(KeyRecordRolledBack):
        await alice.sender(GROUP).send("not for bob")
    last = await alice.groups.renew(GROUP)
    assert last.clients == ("alice", "carol")
    assert last.public_key not in keys_of(bob, *signed)
    assert keys_of(carol, last) >= {record.public_key for record in signed}
    assert await alice.groups.names() == [GROUP]


@pytest.mark.parametrize("removal", ["confirmed", "refused"])
async def test_a_false_deletion_and_a_refused_creation_cost_no_removal_and_no_key(
    broker, alice, bob, carol, removal
):
    """Many programs call `create` at each start, and ignore the error that the group exists."""
    signed = [await alice.groups.create(GROUP, ["bob", "carol"])]
    if removal == "confirmed":
        with dropping(broker):
            signed.append(await alice.groups.remove(GROUP, "bob"))
    else:
        with refusing(broker) as kept:
            await alice.groups.remove(GROUP, "bob")
        signed += kept
    with calling_deleted(broker), refusing(broker):
        await alice.groups.create(GROUP, ["carol"])
    with pytest.raises(KeyRecordRolledBack):
        await alice.sender(GROUP).send("not for bob")
    last = await alice.groups.renew(GROUP)
    assert last.clients == ("alice", "carol")
    assert last.public_key not in keys_of(bob, *signed)
    assert keys_of(carol, last) >= {record.public_key for record in signed}


@pytest.mark.parametrize("shows_attempt", [False, True])
async def test_a_refused_creation_lets_no_record_of_the_deleted_group_be_signed_anew(
    broker, alice, bob, monkeypatch, shows_attempt
):
    keys, uploads = broker.server.context.keys, []
    await alice.groups.create(GROUP, ["bob"])
    with_bob = await keys.get(GROUP)
    await alice.groups.remove(GROUP, "bob")
    last = await keys.get(GROUP)
    await alice.groups.delete(GROUP)

    async def refuse(_group, record, *_):
        uploads.append(record)
        raise NotFound("says the broker")

    async def get(_name):
        return served

    monkeypatch.setattr(keys, "put_group", refuse)
    with pytest.raises(NotFound):
        await alice.groups.create(GROUP)
    monkeypatch.setattr(keys, "get", get)
    if shows_attempt:
        served = uploads[0]
        await alice.groups.show(GROUP)
    served = with_bob if shows_attempt else last
    with pytest.raises(KeyRecordRolledBack if shows_attempt else UsageError):
        await alice.groups.create(GROUP)
    await alice.groups.keep()
    assert await alice.groups.names() == []
    assert len(uploads) == 1


async def test_a_group_whose_creation_was_not_answered_has_no_earlier_removal(
    broker, alice, bob, copy_of_alice
):
    await alice.groups.create(GROUP, ["bob"])
    other = await copy_of_alice()
    with refusing(broker):
        await other.groups.remove(GROUP, "bob")
    await alice.groups.delete(GROUP)
    with refusing(broker, stores=True):
        await other.groups.create(GROUP, ["bob"])
    await other.sender(GROUP).send("for bob too")
    assert [each.clients for each in await other.groups.renew_all()] == [("alice", "bob")]


async def test_a_mount_with_a_later_group_of_a_deleted_name_lists_that_group(
    alice, copy_of_alice, tmp_path, monkeypatch
):
    monkeypatch.setenv("CIPHERMQ_STATE_HOME", str(tmp_path / "state"))
    await alice.groups.create(GROUP)
    bundle.write_flat(alice.identity.path, tmp_path / "mount")
    mounted = await copy_of_alice(tmp_path / "mount")
    await alice.groups.delete(GROUP)
    await mounted.groups.keep()
    await mounted.close()
    await alice.groups.create(GROUP)
    shutil.rmtree(tmp_path / "mount")
    bundle.write_flat(alice.identity.path, tmp_path / "mount")
    assert await (await copy_of_alice(tmp_path / "mount")).groups.names() == [GROUP]


# --- an unfinished removal ------------------------------------------------------------------------


async def test_a_failed_removal_stops_another_process_at_once(broker, alice, bob, join):
    await alice.groups.create(GROUP, ["bob"])
    process = await join("alice")
    await process._context.maintenance.started()
    await process.sender(GROUP).send("the key is cached now")
    with refusing(broker):
        await alice.groups.remove(GROUP, "bob")
    with pytest.raises(KeyRecordRolledBack):
        await process.sender(GROUP).send("not for bob")


@pytest.mark.needs("amqp")
async def test_a_failed_removal_stops_sealed_amqp(broker, alice, bob, tmp_path):
    from ciphermq.amqp.directory import Directory
    from ciphermq.amqp.records import FolderRecords, export_records

    await alice.groups.create(GROUP, ["bob"])
    assert tmp_path / "keys" / f"{GROUP}.pem" in export_records(alice.identity, tmp_path / "keys")
    with refusing(broker):
        await alice.groups.remove(GROUP, "bob")
    with pytest.raises(KeyRecordRolledBack):
        Directory(alice.identity, FolderRecords(tmp_path / "keys")).keys([GROUP])
    assert tmp_path / "new" / f"{GROUP}.pem" not in export_records(alice.identity, tmp_path / "new")


@pytest.mark.parametrize("is_mounted", [False, True])
async def test_an_export_carries_an_unfinished_removal(
    broker, alice, bob, copy_of_alice, tmp_path, monkeypatch, is_mounted
):
    await alice.groups.create(GROUP, ["bob"])
    assert "groups/jobs.json" not in bundle.collect(alice.identity.path)
    with refusing(broker):
        await alice.groups.remove(GROUP, "bob")
    await alice.close()
    if is_mounted:
        monkeypatch.setenv("CIPHERMQ_STATE_HOME", str(tmp_path / "state"))
        bundle.write_flat(alice.identity.path, tmp_path / "copy")
    else:
        text = bundle.pack("identity", "alice", bundle.collect(alice.identity.path))
        enrol.import_identity(bundle.unpack(text), tmp_path / "copy", now_ms=now_ms())
    copy = await copy_of_alice(tmp_path / "copy")
    assert (await bob.groups.show(GROUP)).clients == ("alice",)
    assert (await copy.groups.add(GROUP, "bob")).clients == ("alice", "bob")
    assert (await copy.groups.renew(GROUP)).clients == ("alice", "bob")


@pytest.mark.parametrize("failures", [1, 3])
async def test_messages_for_a_key_that_the_broker_has_served_and_lost_are_opened(
    broker, alice, bob, carol, failures
):
    await alice.groups.create(GROUP, ["bob", "carol"])
    keys, attempts = broker.server.context.keys, []

    async def serve_first_attempt(group, record, *_):
        attempts.append(record)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(keys, "get", get)
            await alice.groups.show(GROUP)
            await carol.sender(GROUP).send("sealed to the unconfirmed key")
        raise NotFound("says the broker")

    async def get(_name):
        return attempts[0]

    with pytest.MonkeyPatch.context() as patch, pytest.raises(NotFound):
        patch.setattr(keys, "put_group", serve_first_attempt)
        await alice.groups.remove(GROUP, "bob")
    for _ in range(failures - 1):
        with refusing(broker):
            await alice.groups.renew(GROUP)
    assert (await alice.groups.renew(GROUP)).clients == ("alice", "carol")
    async with carol.receiver(GROUP, limit=1, timeout=TIMEOUT) as receiver:
        assert [each.text async for each in receiver] == ["sealed to the unconfirmed key"]


async def test_a_failed_change_of_the_lifetime_is_repeated(broker, alice, bob):
    await alice.groups.create(GROUP)
    with refusing(broker):
        await alice.groups.renew(GROUP, days=2)
    await alice.groups.keep()
    last = await bob.groups.show(GROUP)
    assert last.not_after_ms - last.not_before_ms == 2 * 86_400_000


# --- a new certificate key ------------------------------------------------------------------------


def with_new_key(deployment, path, *, revoke=()):
    authority = deployment.authority
    enrol.renew_with_new_key(path, authority=authority, now_ms=now_ms(), passphrase=None)
    if revoke:
        Identity.load(path).install_crl(authority.issue_crl(now_ms=now_ms(), revoke=revoke).der)
    return path


@pytest.mark.parametrize("has_seen_group", [False, True])
async def test_a_new_key_continues_from_the_former_keys_record(
    deployment, alice, bob, copy_of_alice, has_seen_group
):
    early = await copy_of_alice()
    await alice.groups.create(GROUP, ["bob"])
    copy = await copy_of_alice() if has_seen_group else early
    await copy.close()
    removal = await alice.groups.remove(GROUP, "bob")
    await alice.close()
    renewed = await copy_of_alice(with_new_key(deployment, copy.identity.path))
    if has_seen_group:
        last = await renewed.groups.renew(GROUP)
        assert (last.clients, last.key_id) == (("alice",), removal.key_id)
        assert last.certificate_key_sha256 != removal.certificate_key_sha256
    else:
        assert await renewed.groups.renew_all() == await renewed.groups.names() == []


@pytest.mark.parametrize("was_stored", [False, True])
async def test_a_thiefs_record_is_not_signed_anew_after_the_revocation(
    deployment, alice, bob, copy_of_alice, was_stored
):
    await alice.groups.create(GROUP)
    thief = await copy_of_alice()
    await thief.groups.add(GROUP, "bob")
    if was_stored:
        await alice.groups.keep()
    await alice.close()
    stolen = [alice.identity.certificate.serial_number]
    await thief.close()
    renewed = await copy_of_alice(with_new_key(deployment, alice.identity.path, revoke=stolen))
    with pytest.raises(KeyRecordRevoked, match="groups delete"):
        await renewed.groups.renew(GROUP)
    await renewed.groups.delete(GROUP)
    assert (await renewed.groups.create(GROUP)).clients == ("alice",)


async def test_an_own_unanswered_record_counts_after_the_revocation(
    deployment, broker, alice, bob, copy_of_alice
):
    await alice.groups.create(GROUP, ["bob"])
    with refusing(broker, stores=True):
        await alice.groups.remove(GROUP, "bob")
    await alice.close()
    former = [alice.identity.certificate.serial_number]
    renewed = await copy_of_alice(with_new_key(deployment, alice.identity.path, revoke=former))
    assert (await renewed.groups.renew(GROUP)).clients == ("alice",)
