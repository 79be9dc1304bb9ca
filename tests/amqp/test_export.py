"""An outdated copy of an identity never brings a replaced key back into the folder of keys.

Each case runs for both writers of the folder: ``ciphermq keys export``, and a proxy's own renewal.
"""

from __future__ import annotations

import re
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

import ciphermq.sync
from ciphermq._common import clock
from ciphermq.amqp.records import FolderRecords, export_records
from ciphermq.cli.main import run
from ciphermq.crypto import key_records
from ciphermq.crypto.keystore.armour import armour
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.errors import IdentityError
from ciphermq.identity import bundle, enrol
from ciphermq.identity.identity import Identity
from ciphermq.protocol import keyrecord
from ciphermq.protocol.signedrecord import MAX_VERSION
from support.queues.background import background_broker
from support.rabbit.sealed_amqp import Company

WRITERS = {
    "export": export_records,
    "proxy": lambda identity, keys: FolderRecords(keys).renew_own_record(identity),
}


class Billing:
    """The identity `billing` on the CA's machine and on its own machine, and their clock."""

    def __init__(self, home, monkeypatch, writer, *, scheduled):
        self.company = Company(home)
        self.keys = self.company.keys
        self.at_ca = self.company.deployment.identity("billing")
        if scheduled:
            assert run(["keys", "schedule", "--every", "1d", "--identity", str(self.at_ca)]) == 0
        self.at_home = shutil.copytree(self.at_ca, home / "billing")
        self._writer = writer
        self._ahead_ns = 0
        source = SimpleNamespace(**vars(time))
        source.time_ns = lambda: time.time_ns() + self._ahead_ns
        monkeypatch.setattr(clock, "source", source)

    def wait(self, days):
        self._ahead_ns += days * DAY_MS * 10**6

    def write(self, copy):
        self._writer(Identity.load(copy), self.keys)

    def renew(self, copy):
        enrol.renew(copy, authority=self.company.deployment.authority, now_ms=clock.now_ms())

    def replace_certificate_key(self, copy):
        authority = self.company.deployment.authority
        enrol.renew_with_new_key(copy, authority=authority, now_ms=clock.now_ms(), passphrase=None)

    def plant(self, signer, version):
        """Put a record for a sealing key that billing never had into the folder."""
        key, now = self.company.deployment.load("eve").current_key, clock.now_ms()
        record = key_records.make(
            signer,
            client="billing",
            suite=key.suite,
            public_key=key.public_key,
            version=version,
            not_before_ms=now,
            not_after_ms=now + 300 * DAY_MS,
        )
        (self.keys / "billing.pem").write_bytes(armour("CIPHERMQ KEY RECORD", record))

    @property
    def exported(self):
        return keyrecord.parse(FolderRecords(self.keys).record("billing")).record

    def has_exported(self, copy):
        identity, record = Identity.load(copy), self.exported
        own = identity.current_key.key_id, identity.signer.certificate_sha256
        return (record.key_id, record.certificate_sha256) == own


@pytest.fixture(
    params=[False, pytest.param(True, marks=pytest.mark.extended)], ids=["key files", "schedule"]
)
def scheduled(request):
    return request.param


@pytest.fixture(params=WRITERS)
def billing(request, tmp_path, monkeypatch, scheduled):
    return Billing(tmp_path, monkeypatch, WRITERS[request.param], scheduled=scheduled)


@pytest.mark.extended
@pytest.mark.parametrize("expired", [False, True], ids=["valid", "expired"])
def test_the_record_of_another_copys_new_sealing_key_stays(billing, scheduled, expired):
    Identity.load(billing.at_home).rotate_key(clock.now_ms())
    billing.write(billing.at_home)
    newer = billing.exported
    # After 100 days, the record is also older than the first seed of the CA's copy.
    billing.wait((100 if scheduled else 370) if expired else 1)
    billing.renew(billing.at_ca)
    with pytest.raises(IdentityError, match="keys export"):
        billing.write(billing.at_ca)
    assert billing.exported == newer

    shutil.copy(billing.at_ca / "cert.pem", billing.at_home)
    billing.write(billing.at_home)
    assert billing.has_exported(billing.at_home)


@pytest.mark.extended
def test_a_repeated_export_changes_nothing(billing):
    billing.wait(1)
    billing.renew(billing.at_home)
    billing.write(billing.at_home)
    renewed = billing.exported
    for copy in (billing.at_home, billing.at_home, billing.at_ca):
        billing.write(copy)
        assert billing.exported.not_after_ms == renewed.not_after_ms
        assert billing.exported.key_id == renewed.key_id


@pytest.mark.extended
def test_the_record_of_a_key_that_was_deleted_here_gives_way(billing):
    billing.write(billing.at_home)
    former = billing.exported.key_id
    billing.wait(1)
    identity = Identity.load(billing.at_home)
    identity.rotate_key(clock.now_ms())
    billing.wait(5)
    if identity.scheduled_keys is None:
        identity.keys.prune(clock.now_ms())
    else:
        today = clock.now_ms() // DAY_MS
        identity.scheduled_keys.delete_before(today, today)
    assert former not in Identity.load(billing.at_home).keyring
    billing.write(billing.at_home)
    assert billing.has_exported(billing.at_home)


def test_an_imported_identity_names_the_way_past_a_deleted_keys_record(tmp_path, monkeypatch):
    billing = Billing(tmp_path, monkeypatch, export_records, scheduled=False)
    billing.write(billing.at_home)
    identity = Identity.load(billing.at_home)
    identity.rotate_key(clock.now_ms())
    billing.wait(5)
    identity.keys.prune(clock.now_ms())
    imported = tmp_path / "imported"
    enrol.import_identity(bundle.unpack(enrol.export(billing.at_home)), imported, clock.now_ms())

    with pytest.raises(IdentityError) as kept:
        billing.write(imported)
    named = re.search(r"was deleted before .*? remove (.*?), and export again", str(kept.value))
    Path(named[1]).unlink()
    billing.write(imported)
    assert billing.has_exported(imported)


def test_a_version_from_a_clock_that_was_ahead_is_exceeded(billing):
    billing.wait(3)
    Identity.load(billing.at_ca).make_key_record(clock.now_ms())
    billing.write(billing.at_ca)
    postdated = billing.exported
    billing.wait(-3)
    billing.write(billing.at_home)
    assert billing.exported.not_before_ms <= clock.now_ms()
    assert billing.exported.version > postdated.version


@pytest.mark.extended
@pytest.mark.parametrize("revoked", [False, True], ids=["replaced", "revoked"])
def test_the_record_of_a_former_certificate_key_gives_way_and_never_returns(billing, revoked):
    billing.plant(Identity.load(billing.at_home).signer, MAX_VERSION)
    if revoked:
        billing.company.revoke("billing")
    billing.wait(1)
    billing.replace_certificate_key(billing.at_home)
    billing.write(billing.at_home)
    assert billing.has_exported(billing.at_home)

    billing.wait(1)
    Identity.load(billing.at_ca).make_key_record(clock.now_ms())
    newer = billing.exported
    with pytest.raises(IdentityError, match="keys export"):
        billing.write(billing.at_ca)
    assert billing.exported == newer


def test_the_record_of_a_lost_identity_gives_way(billing):
    billing.write(billing.company.deployment.replace("billing"))
    assert billing.has_exported(billing.at_ca)


def test_a_forged_or_damaged_record_gives_way(billing):
    billing.plant(billing.company.deployment.load("eve").signer, MAX_VERSION)
    billing.write(billing.at_home)
    assert billing.has_exported(billing.at_home)
    (billing.keys / "billing.pem").write_text("half a copy")
    billing.write(billing.at_home)
    assert billing.has_exported(billing.at_home)


def test_the_command_writes_the_crl_although_it_keeps_a_record(tmp_path, monkeypatch, capsys):
    billing = Billing(tmp_path, monkeypatch, export_records, scheduled=False)
    export = ["keys", "export", str(billing.keys), "--identity"]
    Identity.load(billing.at_home).rotate_key(clock.now_ms())
    assert [run([*export, str(billing.at_home)]) for _ in range(2)] == [0, 0]
    billing.company.deployment.revoke("eve")
    shutil.copy(billing.company.deployment.ca_dir / "crl.pem", billing.at_ca)
    assert run([*export, str(billing.at_ca)]) != 0
    assert billing.has_exported(billing.at_home)
    assert FolderRecords(billing.keys).revocation_lists() == (
        FolderRecords(billing.at_ca).revocation_lists()
    )

    # The message also names the way out for a key that is lost.
    assert f"remove {billing.keys / 'billing.pem'}" in " ".join(capsys.readouterr().err.split())
    (billing.keys / "billing.pem").unlink()
    assert run([*export, str(billing.at_ca)]) == 0
    assert billing.has_exported(billing.at_ca)


@pytest.mark.extended
def test_an_outdated_copy_brings_no_removed_member_back_into_a_group(tmp_path):
    company = Company(tmp_path)
    deployment = company.deployment
    with background_broker(deployment) as broker:
        with ciphermq.sync.connect(broker.url, identity=deployment.identity("eve")) as eve:
            eve.register_key()
        with ciphermq.sync.connect(broker.url, identity=deployment.identity("billing")) as owner:
            owner.register_key()
            owner.groups.create("billing/team", ["eve"])
            outdated = shutil.copytree(deployment.identity("billing"), tmp_path / "outdated")
            export_records(Identity.load(outdated), company.keys)
            owner.groups.remove("billing/team", "eve")
    file = company.keys / "billing/team.pem"
    with_eve = file.read_bytes()
    assert file in export_records(deployment.load("billing"), company.keys)
    without_eve = file.read_bytes()
    assert file not in export_records(Identity.load(outdated), company.keys)
    assert file.read_bytes() == without_eve != with_eve
