"""An identity that is a read-only mount, and its state directory."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq import Client, connect
from ciphermq._common import limits, system
from ciphermq.cli.main import run
from ciphermq.crypto.pki import keyfile, pem
from ciphermq.crypto.pki.authority import REVOCATION_LIST
from ciphermq.errors import (
    CertificateError,
    CertificateKeyChanged,
    IdentityError,
    KeyRecordRolledBack,
    StoreNotWritten,
    UsageError,
)
from ciphermq.identity import bundle, enrol, files, view
from ciphermq.identity.directory import STATE_VARIABLE
from ciphermq.identity.identity import Identity
from ciphermq.identity.trust import TrustFile
from ciphermq.protocol import keyrecord
from ciphermq.protocol.cmq2 import frames
from ciphermq.server.monitoring.metrics import client_alerts
from support.machine.mounts import DATA, Volume, project, secret_of, volume
from support.queues.broker import Broker, running_broker
from support.queues.deployment import Deployment, make_deployment, now_ms
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

Mount = Callable[[str], Path]
LATER_MS = 2000
"""Certificates count in seconds."""


@pytest.fixture(autouse=True)
def state_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(limits, "TRUST_POLL", 0.02)
    return tmp_path / "state" / "ciphermq" / "identities"


@pytest.fixture
def mount(deployment: Deployment, tmp_path: Path) -> Mount:
    """``mount("bob")`` makes or swaps the Secret volume of an identity."""
    return lambda name: project(tmp_path / "mounts" / name, secret_of(deployment.identity(name)))


@pytest.fixture
def state_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Volume]:
    with volume(tmp_path / "disk") as made:
        monkeypatch.setenv(STATE_VARIABLE, str(made.path))
        yield made


@pytest.fixture(scope="module")
def other(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    """A deployment with another CA."""
    return make_deployment(tmp_path_factory.mktemp("other"), ["alice"])


async def passes(sender: Client, receiver: Client) -> bool:
    await sender.sender(receiver.name).send(b"hello")
    async with receiver.receiver(limit=1, timeout=TIMEOUT) as messages:
        return [each.payload async for each in messages] == [b"hello"]


def alerts(broker: Broker) -> list[Any]:
    return list(client_alerts(broker.server.context, names=True))


async def registered_key(client: Client) -> bytes:
    record = await client._context.request(frames.KeyGet, client=client.name)
    return keyrecord.parse(record).record.key_id


def record_of(deployment: Deployment, name: str) -> bytes:
    return deployment.load(name).make_key_record(now_ms())


# --- where the state is ---------------------------------------------------------------------------


async def test_identities_on_a_read_only_file_system_work_with_every_empty_state(
    deployment: Deployment, broker: Broker, tmp_path: Path, state_home: Path
) -> None:
    with volume(tmp_path / "secrets") as secrets:
        shutil.copytree(deployment.identity("alice"), secrets.path / "alice")
        assert (
            run(["identity", "mount", str(deployment.identity("bob")), f"{secrets.path}/bob"]) == 0
        )
        assert all(each.is_file() for each in (secrets.path / "bob").iterdir())
        secrets.remount("ro")
        for _ in range(2):
            async with (
                connect(broker.url, identity=secrets.path / "alice") as alice,
                connect(broker.url, identity=secrets.path / "bob") as bob,
            ):
                await bob.register_key()
                assert await passes(alice, bob)
            assert alice.identity.state.parent == state_home
            assert TrustFile(alice.identity.state / files.TRUST).known("bob")
            assert not list(state_home.rglob("*.key")), "the mount's keys are not copied"
            shutil.rmtree(state_home)


def test_a_writable_identity_keeps_its_state_unless_a_place_is_chosen(
    deployment: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = deployment.identity("alice")
    assert deployment.load("alice").state == path
    monkeypatch.setenv(STATE_VARIABLE, f"{tmp_path}/chosen\r\n")
    state = deployment.load("alice").state
    assert state.parent == tmp_path / "chosen"
    assert view.describe(path, now_ms())["state_directory"] == str(state)


def test_identities_at_one_path_share_no_state(
    deployment: Deployment, other: Deployment, tmp_path: Path
) -> None:
    def state_of(path: Path) -> Path:
        return Identity.load(project(tmp_path / "mount", secret_of(path))).state

    alice = deployment.identity("alice")
    states = [
        state_of(each) for each in (alice, deployment.identity("bob"), other.identity("alice"))
    ]
    assert len(set(states)) == 3
    enrol.renew_with_new_key(
        alice, authority=deployment.authority, now_ms=now_ms(), passphrase=None
    )
    assert state_of(alice) == states[0]


def test_a_running_identity_refuses_the_files_of_another_ca(
    other: Deployment, mount: Mount
) -> None:
    alice = Identity.load(mount("alice"))
    project(alice.path, secret_of(other.identity("alice")))
    with pytest.raises(CertificateError, match="restart"):
        alice.refresh()


def test_a_state_that_everybody_can_write_is_refused(mount: Mount) -> None:
    Identity.load(mount("alice")).state.chmod(0o777)
    with pytest.raises(IdentityError, match=STATE_VARIABLE):
        Identity.load(mount("alice"))


def test_a_state_that_cannot_be_read_is_not_taken_for_an_empty_one(
    mount: Mount, state_home: Path
) -> None:
    state_home.parent.mkdir(parents=True)
    state_home.symlink_to(state_home.name)  # a loop, which stops root too
    with pytest.raises(IdentityError, match="can't be read"):
        Identity.load(mount("alice"))


def test_each_identity_keeps_the_state_that_an_earlier_release_stored(
    mount: Mount, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    current, former = tmp_path / "current", tmp_path / "former"
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setattr(system, "state_homes", lambda: [former])
    alice = Identity.load(mount("alice"))
    alice.rotate_key(now_ms())
    monkeypatch.setattr(system, "state_homes", lambda: [current, former])
    bob = Identity.load(mount("bob"))
    bob.rotate_key(now_ms())
    assert bob.state.is_relative_to(current)
    for each in (alice, bob):
        assert Identity.load(each.path).current_key.key_id == each.current_key.key_id


def test_kubernetes_file_modes_are_accepted_unless_everybody_can_read(
    deployment: Deployment, mount: Mount
) -> None:
    alice = Identity.load(mount("alice"))
    alice.accept(record_of(deployment, "bob"), "bob", now_ms())
    alice.rotate_key(now_ms())
    for each in (alice.state, *alice.state.rglob("*")):  # what fsGroup does at each start
        each.chmod(each.stat().st_mode | (0o2770 if each.is_dir() else 0o660))
    again = Identity.load(alice.path)
    assert again.trust.known("bob")
    assert again.current_key.key_id == alice.current_key.key_id
    project(alice.path, secret_of(deployment.identity("alice")), mode=0o644)
    with pytest.raises(IdentityError, match="0644"):
        Identity.load(alice.path)


# --- the state never overrides the mount's trust --------------------------------------------------


def test_a_pin_of_the_mount_wins(deployment: Deployment, mount: Mount) -> None:
    record = record_of(deployment, "bob")
    alice = Identity.load(mount("alice"))
    key = alice.accept(record, "bob", now_ms()).certificate_key_sha256
    deployment.load("alice").trust.trust("bob", bytes(32), now_ms())
    mount("alice")
    with pytest.raises(CertificateKeyChanged):
        alice.accept(record, "bob", now_ms())
    with pytest.raises(UsageError, match="mount"):
        alice.trust.trust("bob", key, now_ms())


@pytest.mark.parametrize("by_hand", [False, True])
def test_with_a_dedicated_issuer_only_a_confirmed_pin_of_the_mount_binds(
    deployment: Deployment, mount: Mount, by_hand: bool
) -> None:
    source, old = deployment.load("alice"), record_of(deployment, "bob")
    key = source.accept(old, "bob", now_ms()).certificate_key_sha256
    alice = Identity.load(mount("alice"))
    alice.trust.follows_keys = True
    alice.check(now_ms())  # writes the state's file, with the pin
    if by_hand:
        source.trust.trust("bob", key, now_ms())
        mount("alice")
    bob = deployment.identity("bob")
    enrol.renew_with_new_key(bob, authority=deployment.authority, now_ms=now_ms(), passphrase=None)
    with pytest.raises(CertificateKeyChanged) if by_hand else nullcontext():
        alice.accept(record_of(deployment, "bob"), "bob", now_ms())
    with nullcontext() if by_hand else pytest.raises(KeyRecordRolledBack):
        alice.accept(old, "bob", now_ms())


def test_a_1x_pin_goes_with_the_mount(deployment: Deployment, mount: Mount) -> None:
    source = deployment.load("alice").trust
    source.trust_v1("old", bytes(32))
    alice = Identity.load(mount("alice"))
    alice.accept(record_of(deployment, "bob"), "bob", now_ms())
    assert alice.trust.v1_pin("old")
    source.forget_v1("old")
    mount("alice")
    assert alice.trust.v1_pin("old") is None


def test_the_state_adds_no_ca_and_undoes_no_crl(
    deployment: Deployment, other: Deployment, mount: Mount
) -> None:
    older = deployment.authority.revocation_list()
    enrol.install_crl(deployment.identity("alice"), deployment.authority.issue_crl(now_ms=now_ms()))
    alice = Identity.load(mount("alice"))
    for name in (files.CA_CERTIFICATES, files.SETTINGS, files.CERTIFICATE, files.KEY):
        shutil.copy(other.identity("alice") / name, alice.state)
    crls = (older.der, other.authority.revocation_list().der)
    (alice.state / files.CRL).write_bytes(b"".join(pem.block("X509 CRL", der) for der in crls))
    again = Identity.load(alice.path)
    assert again.crl_ders == deployment.load("alice").crl_ders
    assert again.ca_ders == deployment.load("alice").ca_ders
    assert again.certificate == alice.certificate
    again.check(now_ms())


def test_a_rollback_of_the_mount_keeps_the_newer_crl(deployment: Deployment, mount: Mount) -> None:
    before = secret_of(deployment.identity("alice"))
    crl = deployment.authority.issue_crl(now_ms=now_ms())
    enrol.install_crl(deployment.identity("alice"), crl)
    path = mount("alice")
    Identity.load(path).check(now_ms())
    assert Identity.load(project(path, before)).verifier.crl_number == crl.number


def test_a_stored_certificate_counts_only_if_it_renews_the_mounts(
    deployment: Deployment, other: Deployment, mount: Mount
) -> None:
    alice = Identity.load(mount("alice"))
    own, later = alice.certificate, now_ms() + LATER_MS
    key, new_key = own.public_key(), keyfile.new_key(enrol.KEY_CURVE).public_key()
    shorter = deployment.authority.issue_client(
        "alice", key, now_ms=later, lifetime=30 * limits.DAY
    )
    for wrong in (
        other.authority.issue_client("alice", key, now_ms=later, replace=True),
        deployment.authority.issue_client("alice", new_key, now_ms=later, replace=True),
    ):
        alice.directory.store_certificate(wrong)
        assert alice.directory.certificate() == own
    (alice.state / files.CERTIFICATE).write_bytes(own.public_bytes(Encoding.PEM)[:100])
    assert alice.directory.certificate() == own
    alice.directory.store_certificate(shorter)
    assert alice.refresh()
    assert alice.certificate == shorter
    alice.ssl_context()


# --- keys and groups ------------------------------------------------------------------------------


def test_a_key_that_is_made_in_the_state_stays_until_the_mount_has_a_new_one(
    deployment: Deployment, mount: Mount, tmp_path: Path
) -> None:
    bob = Identity.load(mount("bob"))
    first = bob.current_key.key_id
    bob.rotate_key(now_ms())
    second = bob.current_key.key_id
    assert bob.keys.prune(1 << 62) == []
    assert Identity.load(mount("bob")).current_key.key_id == second != first

    enrol.import_identity(bundle.unpack(enrol.export(bob.path)), tmp_path / "copy", now_ms())
    copy = Identity.load(tmp_path / "copy")
    assert (copy.current_key.key_id, copy.directory.mounted) == (second, False)
    assert first in copy.keyring

    source = deployment.load("bob")
    source.rotate_key(now_ms())
    mount("bob")
    assert bob.refresh()
    assert bob.current_key.key_id == source.current_key.key_id
    assert second in bob.keyring


async def test_a_mounted_owner_changes_and_deletes_its_group(
    broker: Broker, alice: Client, bob: Client, mount: Mount
) -> None:
    await alice.groups.create("alice/jobs", ["bob"])
    await alice.close()
    async with connect(broker.url, identity=mount("alice")) as owner:
        assert owner.identity.groups.names() == ["alice/jobs"]
        assert (await owner.groups.remove("alice/jobs", "bob")).clients == ("alice",)
        assert owner.identity.groups.read("alice/jobs") != alice.identity.groups.read("alice/jobs")
        assert "groups/jobs.pem" in bundle.collect(owner.identity.path)
        await owner.groups.delete("alice/jobs")
    assert Identity.load(mount("alice")).groups.names() == []


# --- swaps ----------------------------------------------------------------------------------------


async def test_a_running_client_takes_up_swapped_files(
    deployment: Deployment, broker: Broker, alice: Client, mount: Mount
) -> None:
    path = deployment.identity("bob")
    async with connect(broker.url, identity=mount("bob")) as bob:
        await bob._context.be_registered()  # as a receiver does
        project(bob.identity.path, secret_of(path) | {files.CERTIFICATE: b"damaged"})
        await until_async(lambda: alerts(broker) == [(("mount", "bob"), 1)])
        enrol.renew_with_new_key(
            path, authority=deployment.authority, now_ms=now_ms(), passphrase=None
        )
        new = deployment.load("bob")
        mount("bob")
        await until_async(
            lambda: bob.identity.certificate == new.certificate and not alerts(broker)
        )
        async with asyncio.timeout(TIMEOUT):
            while await registered_key(bob) != new.current_key.key_id:
                await asyncio.sleep(0.01)
        broker.cut()
        assert await passes(alice, bob)


def test_a_swap_between_the_certificate_and_its_key_is_no_error(
    deployment: Deployment, mount: Mount, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, read_key = mount("bob"), keyfile.read_key
    made = enrol.renew_with_new_key(
        deployment.identity("bob"), authority=deployment.authority, now_ms=now_ms(), passphrase=None
    )

    def swap_and_read(*arguments: Any) -> Any:
        monkeypatch.setattr(keyfile, "read_key", read_key)
        mount("bob")
        return read_key(*arguments)

    monkeypatch.setattr(keyfile, "read_key", swap_and_read)
    assert Identity.load(path).certificate == made.certificate


def test_a_new_key_is_found_before_kubernetes_has_linked_it(
    deployment: Deployment, mount: Mount
) -> None:
    bob, source = Identity.load(mount("bob")), deployment.load("bob")
    source.rotate_key(now_ms())
    (mount("bob") / f"sealing.{source.current_key.key_id.hex()}.key").unlink()
    assert bob.refresh()
    assert bob.current_key.key_id == source.current_key.key_id


async def test_a_running_server_takes_up_swapped_files(
    deployment: Deployment, tmp_path: Path
) -> None:
    names = {"cert_path": "server.crt", "key_path": "server.key", "crl_path": REVOCATION_LIST}

    def swap() -> Path:
        secret = {name: (deployment.server_dir / name).read_bytes() for name in names.values()}
        return project(tmp_path / "secret", secret)

    tls = {key: swap() / name for key, name in names.items()} | {"reload_seconds": 0.02}
    async with running_broker(deployment, tls=tls) as broker:
        deployment.revoke("alice")
        assert (swap() / DATA).is_symlink()
        await until_async(lambda: broker.server.context.keys.crl_number == 2)


# --- a state directory that is full or read-only --------------------------------------------------


@pytest.mark.parametrize("fault", ["full", "read-only"])
async def test_traffic_with_pinned_clients_goes_on_and_an_alert_fires(
    deployment: Deployment, broker: Broker, mount: Mount, state_disk: Volume, fault: str
) -> None:
    deployment.add("carol")
    async with (
        connect(broker.url, identity=mount("alice")) as alice,
        connect(broker.url, identity=mount("bob")) as bob,
        connect(broker.url, identity=mount("carol")) as carol,
    ):
        await asyncio.gather(bob.register_key(), carol.register_key())
        assert await passes(alice, bob)
        for each in (alice, bob, carol):  # a file that is being replaced would free space later
            await each._context.maintenance.started()
            await each._context.witness.close()
        old = bob.identity.key_record(now_ms())
        newer = bob.identity.make_key_record(now_ms())
        filler = state_disk.fill() if fault == "full" else state_disk.remount("ro")
        await until_async(lambda: (("state_directory", "alice"), 1) in alerts(broker))
        assert any(STATE_VARIABLE in each for each in alice.identity.warnings(now_ms()))

        enrol.renew(deployment.identity("bob"), authority=deployment.authority, now_ms=now_ms() + 1)
        mount("bob")
        crl = deployment.authority.issue_crl(now_ms=now_ms())
        with pytest.raises((IdentityError, OSError)):
            alice.identity.install_crl(crl.der)
        broker.cut()
        assert await passes(alice, bob)
        assert alice.identity.verifier.crl_number == crl.number

        version = alice.identity.accept(newer, "bob", now_ms()).version
        with pytest.raises(KeyRecordRolledBack):
            alice.identity.accept(old, "bob", now_ms())
        with pytest.raises(StoreNotWritten, match="pin"):
            await alice.key_record("carol")

        filler.unlink() if filler else state_disk.remount("rw")
        await until_async(lambda: not alerts(broker))
        assert await passes(alice, carol)
        assert TrustFile(alice.identity.state / files.TRUST).known("bob").version >= version


def test_the_alert_comes_before_the_disk_is_full(mount: Mount, state_disk: Volume) -> None:
    alice = Identity.load(mount("alice"))
    assert alice.directory.state_warning() is None
    filler = state_disk.fill()
    os.truncate(filler, filler.stat().st_size - limits.MIB)
    assert alice.directory.state_warning()
    alice.rotate_key(now_ms())


@pytest.mark.parametrize("options", ["rw", "ro"])
async def test_a_mount_whose_crl_has_expired_gets_the_brokers(
    deployment: Deployment, mount: Mount, state_disk: Volume, options: str
) -> None:
    deployment.issue_short_list(now_ms() - 60 * limits.DAY * 1000)
    enrol.install_crl(deployment.identity("alice"), deployment.authority.revocation_list())
    deployment.revoke("bob")
    state_disk.remount(options)
    async with (
        running_broker(deployment) as broker,
        connect(broker.url, identity=mount("alice")) as alice,
    ):
        assert alice.identity.verifier.crl_number == 3
        assert (alice.identity.state / files.CRL).exists() == (options == "rw")


async def test_without_any_state_a_client_reaches_those_that_its_mount_pins(
    deployment: Deployment, broker: Broker, bob: Client, mount: Mount, state_disk: Volume
) -> None:
    deployment.load("alice").accept(bob.identity.key_record(now_ms()), "bob", now_ms())
    state_disk.remount("ro")
    async with connect(broker.url, identity=mount("alice")) as alice:
        assert await passes(alice, bob)
        with pytest.raises(IdentityError, match="can't be written"):
            await alice.register_key()
