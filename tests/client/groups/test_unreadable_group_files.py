"""An owner that can't read a group's files seals nothing to a key that it may have replaced."""

from __future__ import annotations

import errno
from contextlib import contextmanager
from pathlib import Path

import pytest

from ciphermq.errors import IdentityError, KeyRecordRolledBack, Unavailable
from support.queues.retries import without_retries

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


@pytest.fixture
def backup(directory):
    return (directory / "jobs.pem").read_bytes()


@pytest.fixture
async def unfinished_removal(broker, alice, backup):
    async def put_group(*_):
        raise Unavailable("says the broker")

    trust = alice.identity.trust.path.read_bytes()
    with pytest.MonkeyPatch.context() as patch, pytest.raises(Unavailable):
        without_retries(patch)
        patch.setattr(broker.server.context.keys, "put_group", put_group)
        await alice.groups.remove(GROUP, "bob")
    alice.identity.trust.path.write_bytes(trust)  # as after a kill


@pytest.mark.parametrize(
    "fault", ["cut", "lines missing", "wrong modes", "read error", "read errors"]
)
async def test_a_send_fails_after_an_unfinished_removal(
    alice, directory, unfinished_removal, fault
):
    with unreadable(directory, fault), pytest.raises(IdentityError, match=r"jobs\.pem"):
        await alice.sender(GROUP).send("not for bob")
    await alice.groups.keep()
    await alice.sender(GROUP).send("to the new key")


@pytest.mark.parametrize("repair", ["delete", "restore"])
async def test_repairing_the_record_does_not_undo_an_unfinished_removal(
    alice, bob, directory, backup, unfinished_removal, repair
):
    former = await bob.groups.show(GROUP)
    if repair == "delete":
        (directory / "jobs.pem").unlink()
    else:
        (directory / "jobs.pem").write_bytes(backup)
    with pytest.raises(KeyRecordRolledBack):
        await alice.sender(GROUP).send("not for bob")
    renewed = await alice.groups.renew(GROUP)
    assert renewed.clients == ("alice",)
    assert renewed.public_key != former.public_key
    await alice.sender(GROUP).send("to the new key")


@pytest.mark.parametrize("fault", ["cut", "lines missing", "wrong modes", "read error"])
async def test_a_send_goes_on_if_the_state_shows_no_unfinished_removal(
    alice, bob, directory, fault
):
    with unreadable(directory, fault):
        await alice.sender(GROUP).send("for bob")
    async with bob.receiver(GROUP, limit=1, timeout=10) as receiver:
        assert [message.text async for message in receiver] == ["for bob"]


async def test_only_members_receipts_and_replies_count_during_read_errors(alice, directory):
    with unreadable(directory, "read errors"):
        assert await alice._key_cache.speaks_for("bob", GROUP)
        assert not await alice._key_cache.speaks_for("carol", GROUP)
        with pytest.raises(IdentityError):
            await alice.sender(GROUP).send("the check has cached no key")
