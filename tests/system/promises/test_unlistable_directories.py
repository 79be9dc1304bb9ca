"""A directory that can't be listed never passes for an empty one where that would lose data."""

from __future__ import annotations

import asyncio
import errno
import json
from contextlib import suppress

import pytest

from ciphermq import connect
from ciphermq.cli.broker import archive
from ciphermq.crypto.pki import revoked_keys
from ciphermq.errors import AuthorityError, CipherMQError
from ciphermq.identity import bundle, enrol, files
from ciphermq.identity.identity import Identity
from support.machine.listings import failing_listing
from support.queues.broker import running_broker
from support.queues.deployment import make_deployment

pytestmark = pytest.mark.extended

UNREADABLE = "Permission denied"


@pytest.fixture(scope="module")
def used(tmp_path_factory):
    """A stopped deployment in which bob owns a group, and a message waits for him."""
    deployment = make_deployment(tmp_path_factory.mktemp("used"), ["alice", "bob"])

    async def use():
        async with (
            running_broker(deployment) as broker,
            connect(broker.url, identity=deployment.identity("bob")) as bob,
        ):
            await bob.register_key()
            await bob.groups.create("bob/team", ["bob"])
            await bob.sender("bob").send("waits")

    asyncio.run(use())
    return deployment


@pytest.mark.parametrize("folder", [files.GROUPS, files.SEALING])
def test_an_export_and_a_mount_are_whole_or_fail(used, folder, tmp_path):
    with failing_listing(folder, errno.EACCES):
        with pytest.raises((OSError, CipherMQError), match=UNREADABLE):
            enrol.export(used.identity("bob"))
        with pytest.raises((OSError, CipherMQError), match=UNREADABLE):
            bundle.write_flat(used.identity("bob"), tmp_path / "mount")


def test_a_group_does_not_lose_its_hold_on_a_key(used):
    groups = Identity.load(used.identity("bob")).groups
    assert groups.own_keys()
    with failing_listing(files.GROUPS, errno.EACCES), pytest.raises(OSError, match=UNREADABLE):
        groups.own_keys()


def test_a_backup_is_whole_or_fails_whichever_listing_of_a_journal_fails(used, tmp_path):
    def files_of_backup(name):
        archive.back_up(used.config, tmp_path / name)
        return json.loads((tmp_path / name / archive.MANIFEST).read_text())["files"].keys()

    with failing_listing(archive.JOURNAL, errno.EACCES, only=-1) as listed:
        whole = files_of_backup("whole")
    assert listed
    for index in range(len(listed)):
        with (
            failing_listing(archive.JOURNAL, errno.EACCES, only=index),
            suppress(CipherMQError, PermissionError),
        ):
            assert files_of_backup(str(index)) == whole


def test_a_ca_does_not_overlook_its_revoked_keys(used):
    revoked_keys.store_unrecorded(used.ca_dir, files.read_certificate(used.identity("alice")))
    with failing_listing("revoked", errno.EACCES), pytest.raises(AuthorityError, match=UNREADABLE):
        list(revoked_keys._read_unrecorded(used.ca_dir))
