"""An identity as its client loads it."""

from __future__ import annotations

import re
import shutil
import ssl
import stat
from pathlib import Path

import pytest

from ciphermq._common import limits
from ciphermq.client.environment import load_identity
from ciphermq.crypto.keystore.passphrase import CHEAP
from ciphermq.crypto.pki.authority import Authority
from ciphermq.crypto.pki.profiles import CRL_LIFETIME
from ciphermq.errors import (
    CertificateError,
    ClockWrong,
    ConfigError,
    IdentityError,
    IdentityNotFound,
    PassphraseError,
    RevocationListStale,
    UsageError,
)
from ciphermq.identity import enrol, lookup
from ciphermq.identity.directory import IdentityDirectory
from ciphermq.identity.files import IdentitySettings
from ciphermq.identity.identity import Identity
from ciphermq.protocol import keyrecord
from ciphermq.protocol.suites import Suite
from support.queues.deployment import Deployment, make_deployment, now_ms

DAY_MS = limits.DAY * 1000


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    return make_deployment(tmp_path_factory.mktemp("template"), ["alice"], suite=Suite.X25519)


@pytest.fixture
def alice(deployment: Deployment) -> Path:
    return deployment.identity("alice")


def test_an_identity_knows_who_and_where_it_is(deployment: Deployment, alice: Path) -> None:
    loaded = Identity.load(alice)
    assert loaded.name == "alice"
    assert loaded.url == "cmq://localhost:0"
    assert loaded.server_name is None
    assert loaded.suite is Suite.X25519
    assert loaded.current_key.key_id in loaded.keyring
    loaded.check(now_ms())
    assert loaded.warnings(now_ms()) == []
    info = loaded.verifier.check_signer(loaded.signer.chain, now_ms(), now_ms())
    assert info.client_id == "alice"


@pytest.mark.posix
def test_what_is_secret_is_private(alice: Path) -> None:
    Identity.load(alice).key_record(now_ms())
    modes = {path: stat.S_IMODE(path.stat().st_mode) for path in [alice, *alice.rglob("*")]}
    public = {"cert.pem", "ca.crt", "crl.pem", "identity.toml"}
    for path, mode in modes.items():
        expected = 0o700 if path.is_dir() else 0o644 if path.name in public else 0o600
        assert mode == expected, path


@pytest.mark.posix
def test_a_key_that_others_may_read_is_not_used(alice: Path) -> None:
    (alice / "key.pem").chmod(0o644)
    with pytest.raises(IdentityError, match=r"key\.pem.*0644"):
        Identity.load(alice)


def test_a_passphrase_locks_every_private_key(deployment: Deployment) -> None:
    path = deployment.add("bob", passphrase="open sesame")
    assert b"ENCRYPTED" in (path / "key.pem").read_bytes()
    for key in (path / "sealing").glob("*.key"):
        assert b"ENCRYPTED" in key.read_bytes()
    loaded = Identity.load(path, "open sesame")
    loaded.key_record(now_ms())
    loaded.rotate_key(now_ms())
    assert len(Identity.load(path, "open sesame").keyring) == 2
    assert isinstance(loaded.ssl_context(), ssl.SSLContext)
    with pytest.raises(PassphraseError, match="wrong"):
        Identity.load(path, "open sesam")
    with pytest.raises(PassphraseError, match="CIPHERMQ_PASSPHRASE"):
        Identity.load(path)


def test_the_tls_context_is_strict(alice: Path) -> None:
    context = Identity.load(alice).ssl_context()
    assert context.check_hostname
    assert context.verify_mode is ssl.CERT_REQUIRED
    assert context.minimum_version is ssl.TLSVersion.TLSv1_3


# --- key records ----------------------------------------------------------------------------------


def test_another_client_accepts_an_identitys_key_record(
    deployment: Deployment, alice: Path
) -> None:
    record = Identity.load(alice).key_record(now_ms())
    admin = deployment.load("admin")
    found = admin.trust.accept(
        record, expected_client="alice", verifier=admin.verifier, now_ms=now_ms()
    )
    assert found.key_id == Identity.load(alice).current_key.key_id


def test_a_new_key_has_a_new_record(alice: Path) -> None:
    loaded = Identity.load(alice)
    first = keyrecord.parse(loaded.key_record(now_ms())).record
    second = keyrecord.parse(loaded.rotate_key(now_ms())).record
    assert second.version > first.version
    assert second.key_id != first.key_id
    assert loaded.current_key.key_id == second.key_id


def test_former_keys_stay_whatever_the_time(deployment: Deployment) -> None:
    loaded = Identity.load(deployment.add("bob", at_ms=now_ms()))
    loaded.key_record(now_ms())
    old = loaded.current_key.key_id
    loaded.rotate_key(now_ms())
    later = now_ms() + 360 * DAY_MS
    loaded.install_crl(deployment.authority.issue_crl(now_ms=later).der)
    loaded.key_record(later)
    assert old in loaded.keyring
    assert len(Identity.load(loaded.path).keyring) == 2


def test_a_record_does_not_outlive_its_certificate(deployment: Deployment) -> None:
    path = deployment.add("brief", lifetime=5 * limits.DAY)
    loaded = Identity.load(path)
    said = keyrecord.parse(loaded.make_key_record(now_ms())).record
    end_ms = int(loaded.certificate.not_valid_after_utc.timestamp() * 1000)
    assert said.not_after_ms == end_ms
    # A record can still be made after the certificate has expired, but everybody refuses it.
    late = keyrecord.parse(loaded.make_key_record(end_ms + DAY_MS)).record
    assert late.not_after_ms == late.not_before_ms + 1


# --- expiry ---------------------------------------------------------------------------------------


def test_an_identity_warns_before_its_certificate_or_crl_expires(deployment: Deployment) -> None:
    path = deployment.add("carol")
    loaded, soon = Identity.load(path), now_ms() + 340 * DAY_MS
    assert re.search(r"'carol'.* 2\d days", loaded.warnings(soon)[0])
    assert IdentityDirectory(path).warnings(soon) == loaded.warnings(soon)
    later = now_ms() + CRL_LIFETIME * 1000 - 9 * DAY_MS
    assert any("ciphermq ca crl" in warning for warning in loaded.warnings(later))


def test_a_certificate_outside_its_validity_fails_the_check(tmp_path: Path) -> None:
    deployment = make_deployment(tmp_path, suite=Suite.X25519)
    loaded = Identity.load(deployment.add("old"))
    with pytest.raises(CertificateError, match="identity renew old"):
        loaded.check(now_ms() + 366 * DAY_MS)
    # A certificate that is not valid yet means a wrong clock, which no renewal would fix.
    with pytest.raises(ClockWrong):
        loaded.check(now_ms() - 2 * DAY_MS)


def test_a_revoked_certificate_fails_the_check(deployment: Deployment, alice: Path) -> None:
    deployment.revoke("alice")
    loaded = Identity.load(alice)
    loaded.check(now_ms())
    loaded.install_crl(deployment.authority.revocation_list().der)
    with pytest.raises(CertificateError, match="revoked"):
        loaded.check(now_ms())


def test_a_stale_crl_is_no_reason_not_to_connect(alice: Path) -> None:
    Identity.load(alice).check(now_ms() + 40 * DAY_MS)


# --- CRLs -----------------------------------------------------------------------------


def test_a_newer_crl_is_stored_and_an_older_one_refused(
    deployment: Deployment, alice: Path
) -> None:
    first = deployment.authority.revocation_list().der
    second = deployment.authority.issue_crl(now_ms=now_ms()).der
    loaded = Identity.load(alice)
    assert loaded.verifier.crl_number == 1
    assert loaded.install_crl(second)
    assert not loaded.install_crl(second)
    assert loaded.verifier.crl_number == 2
    assert Identity.load(alice).crl_ders == (second,)
    with pytest.raises(RevocationListStale, match=r"\b1\b.*\b2\b"):
        loaded.install_crl(first)


def test_an_old_crl_restored_on_disk_is_noticed(deployment: Deployment, alice: Path) -> None:
    old = (alice / "crl.pem").read_bytes()
    Identity.load(alice).install_crl(deployment.authority.issue_crl(now_ms=now_ms()).der)
    (alice / "crl.pem").write_bytes(old)
    with pytest.raises(RevocationListStale, match=r"\b1\b.*\b2\b"):
        _ = Identity.load(alice).verifier


def test_a_crl_of_another_ca_is_refused(tmp_path: Path, alice: Path) -> None:
    other = Authority.create(tmp_path / "other", passphrase=None, now_ms=now_ms())
    with pytest.raises(RevocationListStale, match="signed"):
        Identity.load(alice).install_crl(other.revocation_list().der)


def test_the_crls_of_two_cas_are_stored_side_by_side(tmp_path: Path, alice: Path) -> None:
    other = Authority.create(tmp_path / "other", passphrase=None, now_ms=now_ms())
    with (alice / "ca.crt").open("ab") as file:
        file.write(other.certificate_pem)
    loaded = Identity.load(alice)
    assert len(loaded.ca_ders) == 2
    loaded.install_crl(other.revocation_list().der)
    loaded.install_crl(other.issue_crl(now_ms=now_ms()).der)
    numbers = sorted(crl.number for crl in Identity.load(alice).verifier.revocation_lists)
    assert numbers == [1, 2]


# --- what is wrong with a directory ---------------------------------------------------------------


def test_a_missing_identity_names_the_import_command(tmp_path: Path) -> None:
    with pytest.raises(IdentityNotFound, match="`ciphermq identity import`"):
        Identity.load(tmp_path)
    with pytest.raises(IdentityNotFound):
        Identity.load(tmp_path / "none")


@pytest.mark.parametrize("name", ["cert.pem", "ca.crt", "key.pem"])
def test_a_missing_or_malformed_file_is_an_identity_error(alice: Path, name: str) -> None:
    (alice / name).write_bytes(b"nonsense")
    with pytest.raises(IdentityError):
        _ = Identity.load(alice).verifier
    (alice / name).unlink()
    with pytest.raises(IdentityError, match=name.replace(".", r"\.")):
        _ = Identity.load(alice).verifier


def test_another_clients_certificate_or_key_is_refused(deployment: Deployment, alice: Path) -> None:
    bob = deployment.add("bob")
    for name in ("cert.pem", "identity.toml"):
        kept = (alice / name).read_bytes()
        (alice / name).write_bytes((bob / name).read_bytes())
        with pytest.raises(CertificateError, match="'bob'"):
            Identity.load(alice)
        (alice / name).write_bytes(kept)
    (alice / "key.pem").write_bytes((bob / "key.pem").read_bytes())
    with pytest.raises(CertificateError, match="private key"):
        Identity.load(alice)


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("", "name"),
        ('name = "alice"', "url"),
        ('name = "a b"\nurl = ""', "client id"),
        ('name = "alice"\nurl = ""\nsuite = "RSA"', "MLKEM768_X25519, X25519, P256"),
        ('name = "alice"\nurl = ""\ncolour = "red"', "colour"),
        ('name = "alice"\nurl = "cmq://\\u001b[2J"', r"url = 'cmq://\\x1b\[2J'"),
        ('name = "alice"\nurl = ""\nserver_name = "\\u009b"', r"server_name = '\\x9b'"),
        ("name = " + "[" * 10_000, "100 levels"),
        ("name = ", "Invalid value"),
        ("\udcff", "line 1.*UTF-8"),
    ],
)
def test_wrong_settings_are_named(alice: Path, text: str, named: str) -> None:
    (alice / "identity.toml").write_bytes(text.encode("utf-8", "surrogateescape"))
    with pytest.raises(ConfigError, match=named):
        Identity.load(alice)


def test_settings_come_back_as_they_were(tmp_path: Path) -> None:
    settings = IdentitySettings("alice", "cmq://[::1]:7443", 'quo"ted\\', "P256")
    settings.write(tmp_path)
    assert IdentitySettings.read(tmp_path) == settings


# --- where identities are -------------------------------------------------------------------------


@pytest.fixture
def own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    return tmp_path / "config" / "ciphermq" / "identities"


def test_a_name_is_looked_for_in_the_deployment_then_in_ones_own(
    deployment: Deployment, alice: Path, own: Path
) -> None:
    assert lookup.user_directory() == own
    assert lookup.find("alice", deployment.home) == alice
    assert lookup.find("alice\r", deployment.home) == alice
    assert lookup.find("admin", deployment.home) == deployment.home / "admin"
    assert lookup.find(str(alice), Path("nowhere")) == alice
    enrol.request(own / "carol", name="carol", cost=CHEAP)
    assert lookup.find("carol", deployment.home) == own / "carol"
    assert lookup.find("carol", Path("nowhere")) == own / "carol"
    assert list(lookup.known(deployment.home)) == [
        deployment.home / "admin",
        alice,
        own / "carol",
    ]


def test_a_program_finds_the_environments_identity_by_its_name_only(
    alice: Path, own: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CIPHERMQ_HOME", str(own))
    monkeypatch.setenv("CIPHERMQ_IDENTITY", str(alice))
    assert load_identity("alice", None).path == alice
    with pytest.raises(IdentityNotFound, match="'bob'"):
        load_identity("bob", None)


def test_the_variable_wins_over_a_deployment_that_nobody_has_named(
    alice: Path, own: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog
) -> None:
    project = tmp_path / "project"
    stray = shutil.copytree(alice, project / "ciphermq/identities/alice")
    enrol.request(stray.with_name("bob"), name="bob", cost=CHEAP)
    monkeypatch.chdir(project)
    monkeypatch.delenv("CIPHERMQ_HOME", raising=False)
    monkeypatch.setenv("CIPHERMQ_IDENTITY", str(alice))
    assert load_identity("alice", None).path == alice
    assert load_identity(stray, None).path == stray
    assert lookup.find_for_client("bob", None).resolve() == stray.with_name("bob")
    assert lookup.find_for_client("alice", Path("ciphermq")).resolve() == stray
    assert "CIPHERMQ_IDENTITY" not in caplog.text

    monkeypatch.setenv("CIPHERMQ_IDENTITY", str(tmp_path / "not-mounted"))
    assert lookup.find_for_client("alice", None).resolve() == stray
    assert "not-mounted" in caplog.text


def test_a_failed_lookup_names_the_directories_searched(deployment: Deployment, own: Path) -> None:
    with pytest.raises(IdentityNotFound) as caught:
        lookup.find("bob", deployment.home)
    assert str(deployment.home / "identities" / "bob") in str(caught.value)
    assert str(own / "bob") in str(caught.value)
    with pytest.raises(IdentityNotFound):
        lookup.find("../admin", deployment.home)


def test_without_a_name_the_only_identity_is_used(
    tmp_path: Path, deployment: Deployment, own: Path
) -> None:
    with pytest.raises(UsageError, match=r"admin, alice.*--identity"):
        lookup.find(None, deployment.home)
    with pytest.raises(IdentityNotFound, match="`ciphermq init`"):
        lookup.find(None, tmp_path)
    enrol.request(own / "carol", name="carol", cost=CHEAP)
    assert lookup.find(None, tmp_path) == own / "carol"
