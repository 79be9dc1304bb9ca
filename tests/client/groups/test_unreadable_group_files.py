"""An owner that can't read a group's files seals nothing to a key that it may have replaced."""

from __future__ import annotations

import errno
import shutil
from contextlib import contextmanager
from pathlib import Path

import pytest

from ciphermq import connect
from ciphermq._common import disk
from ciphermq.errors import IdentityError, KeyRecordRolledBack, Unavailable
from ciphermq.identity.group_log import GroupLog
from support.queues.deployment import now_ms
from support.queues.retries import without_retries
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

GROUP = "alice/jobs"


@contextmanager
def unreadable(directory, fault):
    """Apply `fault` to the group's files in `directory` during the block."""
    record, state = directory / "jobs.pem", directory / "jobs.json"
    intact, open_file = record.read_bytes(), Path.open
    failing = {"read error": [record], "read errors": [record, state]}.get(fault, [])

    def open_unless_failing(path, *arguments, **options):
        if path in failing:
            raise OSError(errno.EIO, "Input/output error")
        return open_file(path, *arguments, **options)

    if fault == "cut":
        record.write_bytes(intact[: len(intact) // 2])
    elif fault == "lines missing":
        lines = intact.splitlines(keepends=True)
        record.write_bytes(b"".join([*lines[:3], lines[-1]]))
    elif fault == "wrong modes":
        record.chmod(0o644)
        state.chmod(0o644)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Path, "open", open_unless_failing)
        yield
    record.write_bytes(intact)
    record.chmod(0o600)
    state.chmod(0o600)


@pytest.fixture
async def directory(deployment, alice, bob):
    await alice.groups.create(GROUP, ["bob"])
    return deployment.identity("alice") / "groups"


async def remove_bob_in_vain(broker, alice):
    async def put_group(*_):
        raise Unavailable("says the broker")

    with pytest.MonkeyPatch.context() as patch, pytest.raises(Unavailable):
        without_retries(patch)
        patch.setattr(broker.server.context.keys, "put_group", put_group)
        await alice.groups.remove(GROUP, "bob")


@pytest.fixture
async def unfinished_removal(broker, alice, directory):
    await remove_bob_in_vain(broker, alice)


@pytest.mark.parametrize(
    "fault", ["cut", "lines missing", "wrong modes", "read error", "read errors"]
)
async def test_a_send_fails_after_an_unfinished_removal(
    alice, directory, unfinished_removal, fault
):
    named = r"jobs\.json" if fault == "read errors" else r"jobs\.pem"
    with unreadable(directory, fault), pytest.raises(IdentityError, match=named):
        await alice.sender(GROUP).send("not for bob")
    await alice.groups.keep()
    await alice.sender(GROUP).send("to the new key")


@pytest.mark.parametrize("is_renewed_elsewhere", [False, True])
@pytest.mark.parametrize("backup", [None, "of the same key", "of an earlier key"])
async def test_a_lost_record_does_not_undo_an_unfinished_removal(
    deployment, broker, alice, join, directory, tmp_path, backup, is_renewed_elsewhere
):
    for name in ("carol", "dave"):
        deployment.add(name)
        await (await join(name)).register_key()
    record = directory / "jobs.pem"
    await alice.groups.add(GROUP, "carol", "dave")
    backups = {"of an earlier key": record.read_bytes()}
    former = await alice.groups.remove(GROUP, "carol")
    backups["of the same key"] = record.read_bytes()
    copy = shutil.copytree(deployment.identity("alice"), tmp_path / "copy")
    await remove_bob_in_vain(broker, alice)
    signed = GroupLog(alice.identity).read(GROUP)[1].signed
    if backup is None:
        record.unlink()
    else:
        record.write_bytes(backups[backup])
    if is_renewed_elsewhere:
        await until_async(lambda: now_ms() > signed)
        async with connect(broker.url, identity=copy) as other:
            assert (await other.groups.renew(GROUP)).version > signed
    with pytest.raises(KeyRecordRolledBack):
        await alice.sender(GROUP).send("not for bob")
    renewed = await alice.groups.renew(GROUP)
    assert renewed.clients == ("alice", "dave")
    assert renewed.public_key != former.public_key
    assert (await alice.groups.renew(GROUP)).public_key == renewed.public_key
    await alice.sender(GROUP).send("to the new key")


@pytest.mark.parametrize("is_deleted_here", [False, True])
async def test_an_unfinished_removal_does_not_apply_to_a_later_group_of_the_same_name(
    deployment, broker, alice, directory, tmp_path, is_deleted_here
):
    copy = shutil.copytree(deployment.identity("alice"), tmp_path / "copy")
    await remove_bob_in_vain(broker, alice)
    async with connect(broker.url, identity=copy) as other:
        if is_deleted_here:
            await alice.groups.delete(GROUP)
            shutil.rmtree(copy / "groups")
        else:
            await other.groups.delete(GROUP)
        await other.groups.create(GROUP, ["bob"])
    await alice.sender(GROUP).send("for bob")
    assert (await alice.groups.renew(GROUP)).clients == ("alice", "bob")


async def test_a_removal_from_a_later_group_counts_if_the_earlier_groups_record_is_restored(
    deployment, broker, alice, directory, tmp_path
):
    backup = (directory / "jobs.pem").read_bytes()
    copy = shutil.copytree(deployment.identity("alice"), tmp_path / "copy")
    async with connect(broker.url, identity=copy) as other:
        await other.groups.delete(GROUP)
        await other.groups.create(GROUP, ["bob"])
    await remove_bob_in_vain(broker, alice)
    (directory / "jobs.pem").write_bytes(backup)
    assert (await alice.groups.renew(GROUP)).clients == ("alice",)


async def test_a_lost_record_lets_the_broker_roll_back_no_other_machines_record(
    deployment, broker, alice, bob, directory, tmp_path, monkeypatch
):
    keys = broker.server.context.keys
    first, get = await keys.get(GROUP), keys.get

    async def get_first(name):
        return first if name == GROUP else await get(name)

    copy = shutil.copytree(deployment.identity("alice"), tmp_path / "copy")
    async with connect(broker.url, identity=copy) as other:
        second = await other.groups.renew(GROUP)
    await until_async(lambda: now_ms() > second.version)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(keys, "get", get_first)
        await remove_bob_in_vain(broker, alice)
    (directory / "jobs.pem").unlink()
    assert (await alice.groups.show(GROUP)).version == second.version
    monkeypatch.setattr(keys, "get", get_first)
    with pytest.raises(KeyRecordRolledBack):
        await alice.groups.renew(GROUP)


@pytest.mark.parametrize("fault", ["cut", "lines missing", "wrong modes", "read error"])
async def test_a_send_goes_on_if_the_state_shows_no_unfinished_removal(
    alice, bob, directory, fault
):
    with unreadable(directory, fault):
        await alice.sender(GROUP).send("for bob")
    async with bob.receiver(GROUP, limit=1, timeout=TIMEOUT) as receiver:
        assert [message.text async for message in receiver] == ["for bob"]


async def test_only_members_receipts_and_replies_count_during_read_errors(alice, directory):
    with unreadable(directory, "read errors"):
        assert await alice._key_cache.speaks_for("bob", GROUP)
        assert not await alice._key_cache.speaks_for("carol", GROUP)
        with pytest.raises(IdentityError):
            await alice.sender(GROUP).send("the check has cached no key")


async def test_a_removed_members_receipts_and_replies_do_not_count_while_the_record_is_damaged(
    alice, directory, unfinished_removal
):
    with unreadable(directory, "cut"):
        assert not await alice._key_cache.speaks_for("bob", GROUP)


@pytest.mark.parametrize("has_failed_removal", [False, True])
async def test_the_remedy_for_a_damaged_state_works(broker, alice, directory, has_failed_removal):
    if has_failed_removal:
        await remove_bob_in_vain(broker, alice)
    await alice.sender("bob").send("other receivers don't depend on the state")
    (directory / "jobs.json").write_text("{")
    with pytest.raises(IdentityError, match=r"jobs\.json is damaged.*remove the file, repeat any"):
        await alice.sender(GROUP).send("in doubt")
    (directory / "jobs.json").unlink()
    if has_failed_removal:
        await alice.groups.remove(GROUP, "bob")
    assert ("bob" in (await alice.groups.renew(GROUP)).clients) != has_failed_removal
    await alice.sender(GROUP).send("no longer in doubt")


async def test_a_lost_record_and_two_failed_attempts_do_not_block_the_group(
    broker, alice, directory, unfinished_removal
):
    (directory / "jobs.pem").unlink()
    await remove_bob_in_vain(broker, alice)
    assert (await alice.groups.renew(GROUP)).clients == ("alice",)


async def test_a_full_disk_during_a_deletion_leaves_no_removal_for_a_later_group(
    deployment, broker, alice, directory, tmp_path
):
    copy = shutil.copytree(deployment.identity("alice"), tmp_path / "copy")
    await remove_bob_in_vain(broker, alice)

    def no_space(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(disk, "write_file", no_space)
        await alice.groups.delete(GROUP)
    async with connect(broker.url, identity=copy) as other:
        await other.groups.create(GROUP, ["bob"])
    assert (await alice.groups.renew(GROUP)).clients == ("alice", "bob")
