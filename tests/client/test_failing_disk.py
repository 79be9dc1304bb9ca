"""A client whose disk fills or fails, or that dies between two writes."""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import ciphermq
from ciphermq import Client
from ciphermq._common import disk
from ciphermq._common.limits import MIB
from ciphermq.client.receiving.opening.group_keys import GroupKeys
from ciphermq.errors import IdentityError, RevocationListStale, StoreError
from ciphermq.identity import bundle, enrol, files
from ciphermq.identity.sealing_keys import KEY_SUFFIX
from support.queues.broker import Broker
from support.queues.deployment import Deployment, now_ms

pytestmark = pytest.mark.extended

FOR_EVER = 1 << 62


class Killed(BaseException):
    """No handler of the product catches it."""


def no_space(*_: object, **__: object) -> Any:
    raise OSError(errno.ENOSPC, "No space left on device")


@contextmanager
def killed_after(writes: int) -> Iterator[None]:
    """End the block when it begins to write one file more than so many."""
    real, numbers = disk.write_file, itertools.count()

    def write_file(*arguments: Any, **options: Any) -> None:
        if next(numbers) >= writes:
            raise Killed
        real(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch, suppress(Killed):
        patch.setattr(disk, "write_file", write_file)
        yield


@pytest.mark.parametrize("writes", [0, 1])
@pytest.mark.parametrize("way", ["running", "command", "answer"])
def test_an_identity_outlasts_a_kill_while_it_stores_a_crl(
    deployment: Deployment, way: str, writes: int
) -> None:
    path, bob, authority = deployment.identity("bob"), deployment.load("bob"), deployment.authority
    bob.check(now_ms())
    crl = authority.issue_crl(now_ms=now_ms())
    answer = bundle.unpack(enrol.answer(authority, bob.certificate, bob.url))
    ways: dict[str, Callable[[], object]] = {
        "running": lambda: bob.install_crl(crl.der),
        "command": lambda: enrol.install_crl(path, crl),
        "answer": lambda: enrol.install_certificate(answer, path, now_ms()),
    }
    with killed_after(writes):
        ways[way]()
    verifier = deployment.load("bob").verifier
    assert verifier.crl_number == bob.trust.lowest_crl_number(crl.issuer_sha256) == 1 + writes


def test_an_older_crl_is_not_stored(deployment: Deployment) -> None:
    path, older = deployment.identity("bob"), deployment.authority.revocation_list()
    newer = deployment.authority.issue_crl(now_ms=now_ms())
    enrol.install_crl(path, newer)
    with pytest.raises(RevocationListStale):
        enrol.install_crl(path, older)
    assert files.read_crls(path) == (newer.der,)


@pytest.mark.parametrize("writes", [0, 1])
def test_no_key_counts_as_lost_after_a_kill_while_keys_are_deleted(
    deployment: Deployment, writes: int
) -> None:
    bob = deployment.load("bob")
    bob.key_record(now_ms())
    bob.rotate_key(now_ms())
    with killed_after(writes):
        bob.keys.prune(FOR_EVER)
    keys = deployment.load("bob").keys
    assert keys.lost() == []
    assert len(keys.prune(FOR_EVER)) == 1
    assert len(list(keys.directory.glob(f"*{KEY_SUFFIX}"))) == 1


async def test_a_client_with_a_full_disk_uses_the_brokers_newer_crl(
    deployment: Deployment, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    deployment.load("bob").check(now_ms())
    deployment.revoke("alice")
    await broker.restart()
    monkeypatch.setattr(disk, "write_file", no_space)
    async with ciphermq.connect(broker.url, identity=deployment.identity("bob")) as client:
        assert client.identity.verifier.crl_number == 2


async def test_a_full_disk_raises_the_products_own_errors(
    alice: Client, bob: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await alice.register_key()
    await bob.register_key()
    with monkeypatch.context() as patch:
        patch.setattr(disk, "write_file", no_space)
        with pytest.raises(StoreError) as trust:
            await alice.sender("bob").send("x")
        with pytest.raises(IdentityError) as key:
            await alice.rotate_key()
        with pytest.raises(IdentityError) as group:
            await alice.groups.create("alice/team", [])
        patch.setattr(disk, "claim", no_space)
        with (
            ciphermq.Outbox(tmp_path / "outbox", plaintext=True) as outbox,
            pytest.raises(StoreError) as lock,
        ):
            async with alice.relay(outbox):
                pass
    for raised in (trust, key, group, lock):  # as programs for earlier releases expect
        assert isinstance(raised.value, OSError)
        assert raised.value.errno == errno.ENOSPC
    await alice.sender("bob").send("y")
    assert [message.text for message in await bob.fetch()] == ["y"]


async def test_a_members_full_disk_is_not_the_fault_of_the_groups_owner(
    alice: Client, bob: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the message would use up its delivery attempts."""
    await bob.register_key()
    await alice.groups.create("alice/team", ["bob"])
    monkeypatch.setattr(disk, "write_file", no_space)
    membership = await GroupKeys(bob._context)._fetch("alice/team")
    assert (membership.member, membership.answered) == (True, False)


async def test_a_file_is_sent_again_although_its_record_could_not_be_deleted(
    alice: Client, bob: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = os.unlink

    def unlink(path: Path) -> None:
        if path.parent.name == "uploads":
            raise OSError(errno.EIO, "Input/output error")
        real(path)

    await bob.register_key()
    (file := tmp_path / "file").write_bytes(bytes(MIB + 100_000))
    sender = alice.sender("bob")
    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", unlink)
        first = await sender.send_file(file)
    assert await sender.send_file(file) != first
