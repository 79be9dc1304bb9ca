"""Identities are created locally or by request, exported and renewed; bad input is refused."""

from __future__ import annotations

import re
import stat
from pathlib import Path

import msgspec
import pytest
from cryptography import x509
from hypothesis import given
from hypothesis import strategies as st

from ciphermq._common import limits
from ciphermq.crypto.keystore import armour
from ciphermq.crypto.keystore.passphrase import CHEAP
from ciphermq.crypto.pki.authority import Authority, load_request
from ciphermq.crypto.pki.verify import key_sha256
from ciphermq.errors import (
    AuthorityError,
    CertificateError,
    ConfigError,
    IdentityError,
    PassphraseError,
    RevocationListStale,
    UsageError,
)
from ciphermq.identity import bundle, enrol, view
from ciphermq.identity.bundle import MAX_IDENTITY_FILE, MAX_IDENTITY_PARTS
from ciphermq.identity.files import read_certificate
from ciphermq.identity.identity import Identity
from ciphermq.protocol.suites import Suite
from support.queues.deployment import Deployment, make_deployment, now_ms

DAY_MS = limits.DAY * 1000
URL = "cmq://queue.example.org:7443"


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    return make_deployment(tmp_path_factory.mktemp("template"), ["alice"], suite=Suite.X25519)


@pytest.fixture
def alice(deployment: Deployment) -> Path:
    return deployment.identity("alice")


def certificate_key(path: Path) -> bytes:
    key = Identity.load(path).certificate.public_key()
    return key_sha256(key)  # type: ignore[arg-type]


def bundle_of(text: bytes, phrase: str | None = None) -> bundle.Bundle:
    return bundle.unpack(text, phrase)


# --- made beside the CA --------------------------------------------------------------------


def test_nothing_is_overwritten(deployment: Deployment, alice: Path) -> None:
    before = bundle.collect(alice)
    with pytest.raises(FileExistsError):
        deployment.add("alice")
    assert bundle.collect(alice) == before


def test_an_identity_that_the_ca_refuses_leaves_nothing(
    deployment: Deployment, alice: Path
) -> None:
    moved = alice.rename(alice.with_name("moved"))
    with pytest.raises(AuthorityError, match="another key"):
        deployment.add("alice")
    assert [path.name for path in moved.parent.iterdir()] == ["moved"]


@pytest.mark.parametrize("name", ["..", ".", "dead.letters", "a/b"])
def test_names_that_would_be_paths_are_refused(deployment: Deployment, name: str) -> None:
    with pytest.raises(UsageError, match="client id"):
        deployment.add(name)


# --- made where it lives --------------------------------------------------------------------------


def requested(tmp_path: Path, name: str = "carol", passphrase: str | None = None) -> Path:
    path = tmp_path / "laptop" / name
    enrol.request(path, name=name, passphrase=passphrase, suite=Suite.X25519, cost=CHEAP)
    return path


def signed(deployment: Deployment, path: Path) -> bytes:
    """What ``ciphermq ca sign`` does with the request that `path` sent."""
    asked = load_request((path / "request.pem").read_bytes())
    certificate = deployment.authority.sign_request(asked, now_ms=now_ms())
    return enrol.answer(deployment.authority, certificate, URL, "queue.example.org")


def test_only_the_request_leaves_the_machine(tmp_path: Path, deployment: Deployment) -> None:
    path = requested(tmp_path, passphrase="mine")
    with pytest.raises(IdentityError, match=r"request\.pem"):
        Identity.load(path, "mine")
    assert view.describe(path, now_ms())["status"] == "waits for its certificate"
    answer = signed(deployment, path)
    assert b"PRIVATE" not in (path / "request.pem").read_bytes() + answer
    enrol.install_certificate(bundle_of(answer), path, now_ms())
    loaded = Identity.load(path, "mine")
    loaded.check(now_ms())
    assert (loaded.name, loaded.url, loaded.server_name) == ("carol", URL, "queue.example.org")
    assert loaded.suite is Suite.X25519
    assert not (path / "request.pem").exists()
    assert stat.S_IMODE((path / "key.pem").stat().st_mode) == 0o600


def test_an_answer_to_somebody_elses_request_is_refused(
    tmp_path: Path, deployment: Deployment
) -> None:
    carol, dave = requested(tmp_path), requested(tmp_path, "dave")
    answer = bundle_of(signed(deployment, dave))
    with pytest.raises(CertificateError, match=r"'dave'.*'carol'"):
        enrol.install_certificate(answer, carol, now_ms())
    again = bundle_of(signed(deployment, requested(tmp_path / "other")))
    with pytest.raises(CertificateError, match="another key"):
        enrol.install_certificate(again, carol, now_ms())
    renamed = msgspec.structs.replace(answer, name="carol")
    with pytest.raises(CertificateError, match="'carol'"):
        enrol.install_certificate(renamed, carol, now_ms())
    assert not (carol / "cert.pem").exists()
    assert not (carol / "ca.crt").exists()


def test_an_answer_that_its_ca_did_not_sign_is_refused(
    tmp_path: Path, deployment: Deployment
) -> None:
    path = requested(tmp_path)
    answer = bundle_of(signed(deployment, path))
    other = Authority.create(tmp_path / "other", passphrase=None, now_ms=now_ms())
    forged = msgspec.structs.replace(
        answer, files={**answer.files, "ca.crt": other.certificate_pem}
    )
    with pytest.raises(CertificateError, match="lead to"):
        enrol.install_certificate(forged, path, now_ms())
    assert not (path / "cert.pem").exists()


def test_a_renewal_on_the_own_machine_keeps_the_key(tmp_path: Path, deployment: Deployment) -> None:
    path = requested(tmp_path)
    enrol.install_certificate(bundle_of(signed(deployment, path)), path, now_ms())
    before = Identity.load(path).certificate
    enrol.request_again(path, None)
    assert load_request((path / "request.pem").read_bytes()).public_key() == before.public_key()
    # It goes on working until the answer comes.
    assert Identity.load(path).certificate == before
    enrol.install_certificate(bundle_of(signed(deployment, path)), path, now_ms())
    after = Identity.load(path).certificate
    assert after != before
    assert after.public_key() == before.public_key()
    assert Identity.load(path).url == URL


def test_an_answer_cannot_change_an_identitys_ca(tmp_path: Path, deployment: Deployment) -> None:
    path = requested(tmp_path)
    enrol.install_certificate(bundle_of(signed(deployment, path)), path, now_ms())
    enrol.request_again(path, None)
    other = make_deployment(tmp_path / "elsewhere", suite=Suite.X25519)
    before = bundle.collect(path)
    with pytest.raises(CertificateError, match="new identity"):
        enrol.install_certificate(bundle_of(signed(other, path)), path, now_ms())
    assert bundle.collect(path) == before


def test_an_answer_with_an_old_crl_is_refused(tmp_path: Path, deployment: Deployment) -> None:
    path = requested(tmp_path)
    enrol.install_certificate(bundle_of(signed(deployment, path)), path, now_ms())
    enrol.request_again(path, None)
    old = bundle_of(signed(deployment, path))
    Identity.load(path).install_crl(deployment.authority.issue_crl(now_ms=now_ms()).der)
    with pytest.raises(RevocationListStale, match="older"):
        enrol.install_certificate(old, path, now_ms())


# --- renewed --------------------------------------------------------------------------------------


def test_a_renewal_keeps_the_key_and_installs_the_newest_crl(
    deployment: Deployment, alice: Path
) -> None:
    before, key = Identity.load(alice).certificate, certificate_key(alice)
    deployment.authority.issue_crl(now_ms=now_ms())
    enrol.renew(alice, authority=deployment.authority, now_ms=now_ms() + 300 * DAY_MS)
    loaded = Identity.load(alice)
    assert certificate_key(alice) == key
    assert read_certificate(alice).not_valid_after_utc > before.not_valid_after_utc
    assert loaded.verifier.crl_number == 3  # a new CRL, which lasts as long as the certificate


def test_a_renewal_with_a_new_key_keeps_the_passphrase(deployment: Deployment) -> None:
    path = deployment.add("bob", passphrase="mine")
    old = Identity.load(path, "mine")
    with pytest.raises(PassphraseError):
        enrol.renew_with_new_key(
            path, authority=deployment.authority, now_ms=now_ms(), passphrase="wrong"
        )
    enrol.renew_with_new_key(
        path, authority=deployment.authority, now_ms=now_ms(), passphrase="mine"
    )
    loaded = Identity.load(path, "mine")
    assert loaded.certificate.public_key() != old.certificate.public_key()
    # A thief of the old certificate key may have the sealing key too, so both are replaced. The old
    # sealing key is kept for waiting messages.
    assert loaded.current_key.key_id != old.current_key.key_id
    assert old.current_key.key_id in loaded.keyring
    # And from then on the new key is the one that is renewed.
    enrol.renew(path, authority=deployment.authority, now_ms=now_ms())


def test_an_identity_on_another_machine_can_be_renewed(
    tmp_path: Path, deployment: Deployment
) -> None:
    path = requested(tmp_path)
    enrol.install_certificate(bundle_of(signed(deployment, path)), path, now_ms())
    renewed = enrol.renew_elsewhere("carol", authority=deployment.authority, now_ms=now_ms())
    answer = enrol.answer(deployment.authority, renewed.certificate, URL)
    enrol.install_certificate(bundle_of(answer), path, now_ms())
    assert Identity.load(path).certificate == renewed.certificate
    with pytest.raises(AuthorityError, match="'nobody'"):
        enrol.renew_elsewhere("nobody", authority=deployment.authority, now_ms=now_ms())


# --- moved ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("phrase", [None, "for the road"])
@pytest.mark.parametrize("own", [None, "its own"])
def test_an_export_holds_all_that_a_client_needs(
    tmp_path: Path, deployment: Deployment, phrase: str | None, own: str | None
) -> None:
    path = deployment.add("bob", passphrase=own)
    before = Identity.load(path, own)
    record = before.key_record(now_ms())
    before.trust.trust("carol", bytes(32), now_ms())
    text = enrol.export(path, phrase, CHEAP)
    assert bundle.needs_passphrase(text) == (phrase is not None)
    target = tmp_path / "laptop" / "bob"
    enrol.import_identity(bundle_of(text, phrase), target, now_ms())
    after = Identity.load(target, own)
    assert (after.name, after.url) == (before.name, before.url)
    assert after.current_key.key_id == before.current_key.key_id
    assert after.key_record(now_ms()) == record
    assert after.trust.clients() == before.trust.clients()
    assert after.verifier.crl_number == 1
    for file in target.rglob("*"):
        mode = stat.S_IMODE(file.stat().st_mode)
        assert mode == stat.S_IMODE((path / file.relative_to(target)).stat().st_mode), file


def test_an_export_with_a_passphrase_reveals_nothing(alice: Path) -> None:
    text = enrol.export(alice, "for the road", CHEAP)
    inside = armour.strip_armour("CIPHERMQ ENCRYPTED IDENTITY", text)
    assert b"alice" not in inside
    assert b"PRIVATE" not in inside
    with pytest.raises(PassphraseError, match="wrong"):
        bundle.unpack(text, "for the rood")
    with pytest.raises(PassphraseError, match="encrypted"):
        bundle.unpack(text)


def test_an_import_overwrites_no_identity(deployment: Deployment, alice: Path) -> None:
    exported = bundle_of(enrol.export(alice))
    before = bundle.collect(alice)
    with pytest.raises(FileExistsError):
        enrol.import_identity(exported, alice, now_ms())
    assert bundle.collect(alice) == before


def test_lock_files_and_unknown_files_are_not_exported(alice: Path) -> None:
    used = Identity.load(alice)
    used.check(now_ms())
    used.key_record(now_ms())
    (alice / "notes.txt").write_text("mine")
    (alice / "sealing" / "old.key.bak").write_text("mine")
    assert set(bundle_of(enrol.export(alice)).files) == {
        "identity.toml",
        "cert.pem",
        "key.pem",
        "ca.crt",
        "crl.pem",
        "sealing/keys.json",
        "sealing/record.pem",
        "trust.json",
        f"sealing/{Identity.load(alice).current_key.key_id.hex()}.key",
    }


def test_a_bundle_with_mismatched_parts_is_refused(
    tmp_path: Path, deployment: Deployment, alice: Path
) -> None:
    exported = bundle_of(enrol.export(alice))
    bob = bundle_of(enrol.export(deployment.add("bob")))
    other = Authority.create(tmp_path / "other", passphrase=None, now_ms=now_ms())
    for files in (
        {"cert.pem": bob.files["cert.pem"]},
        {"identity.toml": bob.files["identity.toml"]},
        {"ca.crt": other.certificate_pem},
        {"ca.crt": b"nothing"},
        {"cert.pem": b"nothing"},
        {"identity.toml": b"nothing"},
    ):
        mixed = msgspec.structs.replace(exported, files={**exported.files, **files})
        with pytest.raises((IdentityError, ConfigError)):
            enrol.import_identity(mixed, tmp_path / "new", now_ms())
        assert not (tmp_path / "new").exists()


# --- the file -------------------------------------------------------------------------------------


def test_file_names_that_would_leave_the_directory_are_refused(tmp_path: Path, alice: Path) -> None:
    exported = bundle_of(enrol.export(alice))
    for name in (
        "../evil",
        "/etc/passwd",
        "sealing/../../evil",
        "sealing/x.key",
        "sealing",
        ".bashrc",
        "",
        "key.pem/../../evil",
        "cert.pem\0",
    ):
        content = msgspec.structs.replace(exported, files={**exported.files, name: b"x"})
        text = armour.armour("CIPHERMQ IDENTITY", msgspec.msgpack.encode(content))
        with pytest.raises(IdentityError, match=re.escape(repr(name))):
            bundle.unpack(text)


def test_an_answer_holds_no_secret(alice: Path) -> None:
    exported = bundle_of(enrol.export(alice))
    with pytest.raises(IdentityError, match="certificate"):
        bundle.pack("certificate", "alice", exported.files)
    text = armour.armour("CIPHERMQ CERTIFICATE", msgspec.msgpack.encode(exported))
    with pytest.raises(IdentityError, match=r"'CIPHERMQ CERTIFICATE'.*identity"):
        bundle.unpack(text)


def test_an_oversized_bundle_is_refused(alice: Path) -> None:
    exported = bundle_of(enrol.export(alice))
    files = {**exported.files, "key.pem": b"x" * (limits.MAX_KEY_FILE + 1)}
    large = msgspec.structs.replace(exported, files=files)
    text = armour.armour("CIPHERMQ IDENTITY", msgspec.msgpack.encode(large))
    with pytest.raises(IdentityError, match=r"key\.pem.* 65537 "):
        bundle.unpack(text)
    with pytest.raises(IdentityError, match=str(MAX_IDENTITY_FILE)):
        bundle.unpack(b" " * (MAX_IDENTITY_FILE + 1))
    many = {f"sealing/{index:032x}.key": b"" for index in range(MAX_IDENTITY_PARTS)}
    crowded = msgspec.structs.replace(exported, files={**exported.files, **many})
    text = armour.armour("CIPHERMQ IDENTITY", msgspec.msgpack.encode(crowded))
    with pytest.raises(IdentityError, match="damaged"):
        bundle.unpack(text)


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"format": 2}, "format 2"),
        ({"name": "../evil"}, "client id"),
        ({"files": {}}, r"ca\.crt, cert\.pem, crl\.pem"),
        ({"kind": "something"}, "damaged"),
        ({"more": 1}, "damaged"),
    ],
)
def test_a_malformed_bundle_is_refused(alice: Path, changes: dict[str, object], named: str) -> None:
    exported = msgspec.structs.asdict(bundle_of(enrol.export(alice)))
    content = msgspec.msgpack.encode({**exported, **changes})
    with pytest.raises(IdentityError, match=named):
        bundle.unpack(armour.armour("CIPHERMQ IDENTITY", content))


@pytest.mark.parametrize("text", [b"", b"hello", armour.armour("CERTIFICATE", b"x")])
def test_another_kind_of_file_is_refused(text: bytes) -> None:
    with pytest.raises(IdentityError, match="ciphermq identity export"):
        bundle.unpack(text)


@given(st.binary(max_size=200))
def test_random_bytes_are_refused(data: bytes) -> None:
    for label in ("CIPHERMQ IDENTITY", "CIPHERMQ CERTIFICATE", "CIPHERMQ ENCRYPTED IDENTITY"):
        with pytest.raises(IdentityError):
            bundle.unpack(armour.armour(label, data), "phrase")


def test_fingerprints_are_of_the_whole_certificate(deployment: Deployment) -> None:
    certificate = deployment.authority.certificate
    digest = enrol.fingerprint_of(certificate)
    assert digest == enrol.fingerprint_of(
        x509.load_pem_x509_certificate(deployment.authority.certificate_pem)
    )
    assert len(digest) == 32


def test_another_key_is_used_when_its_certificate_comes(
    tmp_path: Path, deployment: Deployment
) -> None:
    path = requested(tmp_path, passphrase="mine")
    enrol.install_certificate(bundle_of(signed(deployment, path)), path, now_ms())
    before = Identity.load(path, "mine")
    enrol.request_again(path, "mine")
    late = (path / "request.pem").read_bytes()
    enrol.request_with_new_key(path, "mine")
    # Until the answer comes, the identity stays as it is.
    assert Identity.load(path, "mine").certificate == before.certificate
    asked = load_request((path / "request.pem").read_bytes())
    certificate = deployment.authority.sign_request(asked, now_ms=now_ms(), replace=True)
    answer = enrol.answer(deployment.authority, certificate, URL, "queue.example.org")
    enrol.install_certificate(bundle_of(answer), path, now_ms())
    after = Identity.load(path, "mine")
    after.check(now_ms())
    assert after.certificate.public_key() == asked.public_key() != before.certificate.public_key()
    assert after.keyring.find(before.current_key.key_id)  # what was sealed to it still opens
    assert not {"request.pem", "next-key.pem"} & {each.name for each in path.iterdir()}
    old = deployment.authority.sign_request(load_request(late), now_ms=now_ms(), replace=True)
    answer = enrol.answer(deployment.authority, old, URL, "queue.example.org")
    with pytest.raises(CertificateError, match="another key"):
        enrol.install_certificate(bundle_of(answer), path, now_ms())


def test_an_abandoned_request_for_a_new_key_is_deleted(
    tmp_path: Path, deployment: Deployment
) -> None:
    path = requested(tmp_path)
    enrol.install_certificate(bundle_of(signed(deployment, path)), path, now_ms())
    key = Identity.load(path).certificate.public_key()
    enrol.request_with_new_key(path, None)
    # A renewal of the present key comes first: the other answer may still come.
    renewed = enrol.renew_elsewhere("carol", authority=deployment.authority, now_ms=now_ms())
    answer = enrol.answer(deployment.authority, renewed.certificate, URL, "queue.example.org")
    enrol.install_certificate(bundle_of(answer), path, now_ms())
    assert Identity.load(path).certificate.public_key() == key
    assert (path / "next-key.pem").exists()
    enrol.request_again(path, None)
    enrol.install_certificate(bundle_of(signed(deployment, path)), path, now_ms())
    Identity.load(path).check(now_ms())
    assert Identity.load(path).certificate.public_key() == key
    assert not (path / "next-key.pem").exists()


def test_a_request_can_change_its_key_before_the_first_certificate(
    tmp_path: Path, deployment: Deployment
) -> None:
    path = requested(tmp_path)
    enrol.request_with_new_key(path, None)
    enrol.install_certificate(bundle_of(signed(deployment, path)), path, now_ms())
    Identity.load(path).check(now_ms())
