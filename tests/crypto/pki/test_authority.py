"""The CA: what it issues, to whom, and how its key is stored."""

from __future__ import annotations

import errno
import ipaddress
import stat
import subprocess
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec import structs

from ciphermq._common import limits
from ciphermq.crypto.keystore import armour, passphrase
from ciphermq.crypto.pki import keyfile, names, profiles
from ciphermq.crypto.pki.authority import Authority, CaDirectory, key_beneath, load_request
from ciphermq.crypto.pki.profiles import CRL_LIFETIME
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import (
    AuthorityError,
    CertificateError,
    IdentityError,
    PassphraseError,
    UsageError,
)
from support.machine.listings import failing_listing
from support.security import odd_certificates as odd
from support.security.odd_certificates import DAY_MS, NOW_MS

YEAR_MS = 365 * DAY_MS


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority.create(tmp_path / "ca", passphrase=None, now_ms=NOW_MS)


def public_key() -> ec.EllipticCurvePublicKey:
    return odd.key().public_key()


def usages(certificate: x509.Certificate) -> set[x509.ObjectIdentifier]:
    return set(certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)


# --- its own key ----------------------------------------------------------------------------------


def test_a_new_ca_has_a_p384_key_and_crl_number_one(authority: Authority) -> None:
    key = authority.certificate.public_key()
    assert isinstance(key, ec.EllipticCurvePublicKey)
    assert key.curve.name == "secp384r1"
    first = authority.revocation_list()
    assert first.number == 1
    assert first.serials == set()
    assert first.next_update_ms == NOW_MS + CRL_LIFETIME * 1000
    constraints = authority.certificate.extensions.get_extension_for_class(x509.BasicConstraints)
    assert constraints.critical
    assert constraints.value == x509.BasicConstraints(ca=True, path_length=0)


def test_two_cas_are_not_taken_for_one_another(tmp_path: Path) -> None:
    made = [
        Authority.create(tmp_path / name, passphrase=None, now_ms=NOW_MS).certificate.subject
        for name in ("a", "b")
    ]
    assert made[0] != made[1]


@pytest.mark.needs("v1")
def test_an_existing_ca_can_be_adopted(tmp_path: Path) -> None:
    from ciphermq.v1 import certificates

    certificates.make(tmp_path / "certs", ["bob"], hosts=["localhost"], now_ms=NOW_MS)
    files = tmp_path / "certs"
    certificate = x509.load_pem_x509_certificate((files / "ca.crt").read_bytes())
    key = keyfile.read_key(files / "ca.key", None)
    home = tmp_path / "ca"
    cheap = passphrase.CHEAP
    adopted = Authority.adopt(home, certificate, key, passphrase="p", now_ms=NOW_MS, cost=cheap)
    assert (adopted.encrypted, adopted.revocation_list().number) == (True, 1)
    assert adopted.revocation_list().number_in_batches
    issued = adopted.issue_client("alice", public_key(), now_ms=NOW_MS)
    crl = adopted.revocation_list().der
    verifier = ChainVerifier([certificate.public_bytes(serialization.Encoding.DER)], crl)
    chain = [issued.public_bytes(serialization.Encoding.DER)]
    assert verifier.check_signer(chain, NOW_MS, NOW_MS).client_id == "alice"
    with pytest.raises(FileExistsError):
        Authority.adopt(home, certificate, key, passphrase=None, now_ms=NOW_MS)


@pytest.mark.needs("v1")
def test_adoption_refuses_a_wrong_key_or_a_certificate_that_is_not_a_cas(tmp_path: Path) -> None:
    from ciphermq.v1 import certificates

    certificates.make(tmp_path / "certs", [], hosts=["localhost"], now_ms=NOW_MS)
    files, home = tmp_path / "certs", tmp_path / "ca"
    certificate = x509.load_pem_x509_certificate((files / "server.crt").read_bytes())
    with pytest.raises(AuthorityError, match="same CA"):
        Authority.adopt(home, certificate, odd.key(), passphrase=None, now_ms=NOW_MS)
    key = keyfile.read_key(files / "server.key", None)
    with pytest.raises(CertificateError, match="CA's certificate"):
        Authority.adopt(home, certificate, key, passphrase=None, now_ms=NOW_MS)
    assert not home.exists()


def test_the_cas_key_and_directories_are_private(authority: Authority) -> None:
    modes = {
        path.name: stat.S_IMODE(path.stat().st_mode)
        for path in [authority.path, *authority.path.iterdir()]
    }
    assert modes["ca"] == modes["issued"] == 0o700
    assert modes["ca.key"] == 0o600
    assert modes["ca.crt"] == modes["crl.pem"] == 0o644


def test_the_passphrase_opens_its_key_and_no_other_does(tmp_path: Path) -> None:
    path = tmp_path / "ca"
    made = Authority.create(path, passphrase="höchst geheim", now_ms=NOW_MS, cost=passphrase.CHEAP)
    assert made.encrypted
    # Another keyboard produces other code points for these letters.
    opened = Authority.open(path, "ho\u0308chst geheim")
    assert opened.issue_client("alice", public_key(), now_ms=NOW_MS)
    with pytest.raises(PassphraseError, match="wrong"):
        Authority.open(path, "hoechst geheim")
    with pytest.raises(PassphraseError, match="--passphrase-file"):
        Authority.open(path, None)
    with pytest.raises(PassphraseError, match="empty"):
        Authority.open(path, "")
    with pytest.raises(PassphraseError, match="empty"):
        Authority.create(tmp_path / "other", passphrase="", now_ms=NOW_MS)
    assert not (tmp_path / "other").exists()


def test_neither_of_its_two_files_alone_opens_the_key(tmp_path: Path) -> None:
    path = tmp_path / "ca"
    Authority.create(path, passphrase="secret", now_ms=NOW_MS, cost=passphrase.CHEAP)
    pem = (path / "ca.key").read_bytes()
    assert b"ENCRYPTED PRIVATE KEY" in pem
    with pytest.raises(ValueError):  # the passphrase is not the PEM file's password
        serialization.load_pem_private_key(pem, b"secret")
    (path / "ca.pass").unlink()
    with pytest.raises(PassphraseError):
        Authority.open(path, "secret")


@pytest.mark.extended
def test_the_passphrase_is_strong_by_default(tmp_path: Path) -> None:
    path = tmp_path / "ca"
    Authority.create(path, passphrase="secret", now_ms=NOW_MS)
    box = armour.strip_armour("CIPHERMQ WRAPPED PASSWORD", (path / "ca.pass").read_bytes())
    assert passphrase.STRONG == (1 << 17, 8, 1, 1 << 20)
    assert box.startswith(b"CMQP" + bytes([1, 17, 8, 1]))  # version, log2 n, r, p


def test_a_damaged_wrapped_password_points_to_the_backup(tmp_path: Path) -> None:
    path = tmp_path / "ca"
    Authority.create(path, passphrase="secret", now_ms=NOW_MS, cost=passphrase.CHEAP)
    (path / "ca.pass").write_text("hello")
    with pytest.raises(PassphraseError, match="backup"):
        Authority.open(path, "secret")


def test_a_missing_or_damaged_ca_is_reported(tmp_path: Path) -> None:
    with pytest.raises(AuthorityError, match="`ciphermq init`"):
        CaDirectory(tmp_path)
    (tmp_path / "ca.crt").write_text("nonsense")
    with pytest.raises(AuthorityError, match="read"):
        CaDirectory(tmp_path)


def test_the_key_of_another_ca_is_refused(tmp_path: Path, authority: Authority) -> None:
    other = Authority.create(tmp_path / "other", passphrase=None, now_ms=NOW_MS)
    (authority.path / "ca.key").write_bytes((other.path / "ca.key").read_bytes())
    with pytest.raises(AuthorityError, match="key of"):
        Authority.open(authority.path, None)


def test_a_key_that_others_may_read_is_refused(authority: Authority) -> None:
    (authority.path / "ca.key").chmod(0o644)
    with pytest.raises(IdentityError, match=r"mode 0644.*chmod 600"):
        Authority.open(authority.path, None)


def test_a_broker_can_look_whether_a_cas_key_is_beneath_it(
    tmp_path: Path, authority: Authority
) -> None:
    assert key_beneath(tmp_path) == authority.path / "ca.key"
    (tmp_path / "server").mkdir()
    assert key_beneath(tmp_path / "server") is None


def test_a_cas_key_is_found_in_a_directory_that_can_only_be_entered(
    tmp_path: Path, authority: Authority
) -> None:
    with failing_listing(authority.path.name, errno.EACCES):
        assert key_beneath(tmp_path) == key_beneath(authority.path) == authority.path / "ca.key"


# --- clients --------------------------------------------------------------------------------------


def test_a_client_certificate_has_the_exact_names_usages_and_dates(authority: Authority) -> None:
    key = public_key()
    made = authority.issue_client("alice", key, now_ms=NOW_MS)
    assert made.public_key() == key
    assert made.subject.rfc4514_string() == "CN=alice"
    alternative = made.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert list(alternative) == [x509.UniformResourceIdentifier("ciphermq:alice")]
    assert usages(made) == {ExtendedKeyUsageOID.CLIENT_AUTH, names.SIGNING_USAGE}
    # What Go's parser of certificates can hold: it reads none that has a greater number in it.
    assert max(map(int, names.SIGNING_USAGE.dotted_string.split("."))) < 2**31
    assert made.not_valid_after_utc.timestamp() * 1000 == NOW_MS + YEAR_MS
    # It counts already for a machine whose clock is slow.
    skew_ms = limits.CLOCK_SKEW * 1000
    assert made.not_valid_before_utc.timestamp() * 1000 == NOW_MS - skew_ms


def test_an_issued_certificate_is_trusted_and_recorded(authority: Authority) -> None:
    made = authority.issue_client("alice", public_key(), now_ms=NOW_MS)
    judge = ChainVerifier([odd.der(authority.certificate)], authority.revocation_list().der)
    assert judge.check_signer([odd.der(made)], NOW_MS, NOW_MS).client_id == "alice"
    assert [item.certificate for item in authority.issued()] == [made]
    newest = authority.newest("alice")
    assert newest is not None
    assert newest.certificate == made
    assert authority.newest("bob") is None


@pytest.mark.parametrize("name", ["dead.alice", "..", "a b", "x" * 65, ""])
def test_no_certificate_is_issued_for_an_invalid_name(authority: Authority, name: str) -> None:
    with pytest.raises(UsageError):
        authority.issue_client(name, public_key(), now_ms=NOW_MS)
    assert authority.issued() == []


def test_a_second_key_cannot_take_over_a_name(authority: Authority) -> None:
    first, second = public_key(), public_key()
    authority.issue_client("alice", first, now_ms=NOW_MS)
    with pytest.raises(AuthorityError, match=r"'alice'.*--replace"):
        authority.issue_client("alice", second, now_ms=NOW_MS)
    authority.issue_client("alice", first, now_ms=NOW_MS)
    authority.issue_client("alice", second, now_ms=NOW_MS, replace=True)
    # From then on the new key renews, and the old one does not.
    authority.issue_client("alice", second, now_ms=NOW_MS)
    with pytest.raises(AuthorityError):
        authority.issue_client("alice", first, now_ms=NOW_MS)


def test_a_name_is_free_again_when_its_certificate_is_revoked(authority: Authority) -> None:
    made = authority.issue_client("alice", public_key(), now_ms=NOW_MS)
    with pytest.raises(AuthorityError):  # not even when it has ended
        authority.issue_client("alice", public_key(), now_ms=NOW_MS + 2 * YEAR_MS)
    authority.issue_crl(now_ms=NOW_MS, revoke=[made.serial_number])
    assert authority.newest("alice") is None
    authority.issue_client("alice", public_key(), now_ms=NOW_MS)


def test_a_new_ca_does_not_overwrite_an_existing_one(authority: Authority) -> None:
    with pytest.raises(FileExistsError):
        Authority.create(authority.path, passphrase=None, now_ms=NOW_MS)
    assert Authority.open(authority.path, None).certificate == authority.certificate


def test_nothing_outlives_the_ca(authority: Authority) -> None:
    end_ms = int(authority.certificate.not_valid_after_utc.timestamp() * 1000)
    made = authority.issue_client("alice", public_key(), now_ms=end_ms - DAY_MS)
    assert made.not_valid_after_utc == authority.certificate.not_valid_after_utc
    for now_ms in (end_ms, NOW_MS - DAY_MS):
        with pytest.raises(AuthorityError, match="clock"):
            authority.issue_client("bob", public_key(), now_ms=now_ms)


# --- requests -------------------------------------------------------------------------------------


def test_a_request_is_signed_for_its_name_and_key_only(authority: Authority) -> None:
    key = odd.key()
    greedy = odd.request(
        "alice",
        key,
        extensions=[
            (x509.BasicConstraints(ca=True, path_length=None), True),
            (x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), False),
            (x509.SubjectAlternativeName([x509.DNSName("queue.example.org")]), False),
        ],
    )
    made = authority.sign_request(greedy, now_ms=NOW_MS)
    assert made.public_key() == key.public_key()
    assert names.client_id_of(made) == "alice"
    constraints = made.extensions.get_extension_for_class(x509.BasicConstraints).value
    assert not constraints.ca
    assert usages(made) == {ExtendedKeyUsageOID.CLIENT_AUTH, names.SIGNING_USAGE}
    alternative = made.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert alternative.get_values_for_type(x509.DNSName) == []


def test_a_request_without_proof_of_possession_is_refused(authority: Authority) -> None:
    honest = odd.request("alice").public_bytes(serialization.Encoding.DER)
    tampered = load_request(honest.replace(b"alice", b"mitch"))
    with pytest.raises(CertificateError, match="signed"):
        authority.sign_request(tampered, now_ms=NOW_MS)


def test_a_request_for_a_name_that_has_another_key_needs_replace(authority: Authority) -> None:
    authority.sign_request(odd.request("alice"), now_ms=NOW_MS)
    with pytest.raises(AuthorityError, match="another key"):
        authority.sign_request(odd.request("alice"), now_ms=NOW_MS)
    authority.sign_request(odd.request("alice"), now_ms=NOW_MS, replace=True)


def test_a_request_with_an_invalid_name_or_key_type_is_refused(authority: Authority) -> None:
    with pytest.raises(CertificateError, match="CN"):
        authority.sign_request(odd.request(odd.subject("a", "b")), now_ms=NOW_MS)
    with pytest.raises(CertificateError, match="client id"):
        authority.sign_request(odd.request("dead.alice"), now_ms=NOW_MS)
    weak = odd.request("alice", rsa.generate_private_key(65537, 2048))
    with pytest.raises(CertificateError, match=r"P-256.*P-384.*P-521"):
        authority.sign_request(weak, now_ms=NOW_MS)
    assert authority.issued() == []


@pytest.mark.parametrize("data", [b"", b"\x30\x00", b"-----BEGIN CERTIFICATE REQUEST-----\n"])
def test_a_malformed_request_is_refused(data: bytes) -> None:
    with pytest.raises(CertificateError, match="request"):
        load_request(data)


# --- brokers --------------------------------------------------------------------------------------


def test_a_brokers_certificate_is_for_servers_only_and_for_its_hosts(authority: Authority) -> None:
    hosts = ["queue.example.org", "*.example.org", "10.0.0.5", "[::1]", "localhost.", "10.0.0.5"]
    made = authority.issue_server(hosts, public_key(), now_ms=NOW_MS)
    assert usages(made) == {ExtendedKeyUsageOID.SERVER_AUTH}
    found = made.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert found.get_values_for_type(x509.DNSName) == [
        "queue.example.org",
        "*.example.org",
        "localhost",
    ]
    assert found.get_values_for_type(x509.IPAddress) == [
        ipaddress.ip_address("10.0.0.5"),
        ipaddress.ip_address("::1"),
    ]
    with pytest.raises(CertificateError):
        names.client_id_of(made)
    assert [item.is_client for item in authority.issued()] == [False]


@pytest.mark.parametrize(
    "host", ["", "a b", "host:7443", "-x", "bücher.example", "x" * 256, "a..b"]
)
def test_an_invalid_host_name_is_refused(authority: Authority, host: str) -> None:
    with pytest.raises(UsageError, match="host name"):
        authority.issue_server([host], public_key(), now_ms=NOW_MS)


def test_a_broker_certificate_needs_at_least_one_host(authority: Authority) -> None:
    with pytest.raises(UsageError, match="one host"):
        authority.issue_server([], public_key(), now_ms=NOW_MS)


# --- CRLs -----------------------------------------------------------------------------------------


def test_each_crl_has_a_higher_number_and_forgets_nobody(authority: Authority) -> None:
    second = authority.issue_crl(now_ms=NOW_MS, revoke=[5])
    third = authority.issue_crl(now_ms=NOW_MS + 20 * DAY_MS, revoke=[7, 5])
    assert (second.number, second.serials) == (2, {5})
    assert (third.number, third.serials) == (3, {5, 7})
    assert authority.revocation_list().der == third.der
    assert third.next_update_ms == NOW_MS + 20 * DAY_MS + CRL_LIFETIME * 1000


def test_a_crl_counts_for_as_long_as_every_certificate_that_is_out(authority: Authority) -> None:
    for day in (0, 20, 40, 300):
        made = authority.issue_client(f"c{day}", public_key(), now_ms=NOW_MS + day * DAY_MS)
        end_ms = made.not_valid_after_utc.timestamp() * 1000
        assert authority.revocation_list().next_update_ms >= end_ms
    # The CA issues a new CRL only if the last CRL would expire before the certificate.
    assert authority.revocation_list().number == 3
    long = authority.issue_server(
        ["localhost"], public_key(), now_ms=NOW_MS, lifetime=5 * limits.CERTIFICATE_LIFETIME
    )
    later = authority.issue_crl(now_ms=NOW_MS + DAY_MS)
    assert later.next_update_ms == long.not_valid_after_utc.timestamp() * 1000


def test_a_shorter_life_that_was_chosen_is_kept(authority: Authority) -> None:
    authority.choose(structs.replace(authority.policy, list_days=7))
    assert authority.issue_crl(now_ms=NOW_MS).next_update_ms == NOW_MS + 7 * DAY_MS
    again = Authority.open(authority.path, None)
    again.issue_client("alice", public_key(), now_ms=NOW_MS + DAY_MS)
    newest = again.revocation_list()
    assert (newest.number, newest.next_update_ms) == (3, NOW_MS + 8 * DAY_MS)


@pytest.mark.parametrize("policy", [None, '{"old_usage": true}'])
def test_an_old_ca_issues_the_new_usage(authority: Authority, policy: str | None) -> None:
    (authority.path / "policy.json").unlink()
    if policy is not None:
        (authority.path / "policy.json").write_text(policy)
    made = authority.issue_client("alice", public_key(), now_ms=NOW_MS)
    assert usages(made) == {ExtendedKeyUsageOID.CLIENT_AUTH, names.SIGNING_USAGE}


def test_a_lost_crl_is_not_replaced_by_one_that_forgets(authority: Authority) -> None:
    (authority.path / "crl.pem").unlink()
    with pytest.raises(AuthorityError, match="revoked"):
        authority.issue_crl(now_ms=NOW_MS)
    (authority.path / "crl.pem").write_bytes(b"nonsense")
    with pytest.raises(AuthorityError, match="backup"):
        authority.issue_crl(now_ms=NOW_MS)


@pytest.mark.parametrize("purpose", ["sslclient", "sslserver"])
def test_strict_openssl_accepts_a_certificate_until_it_is_revoked(
    authority: Authority, purpose: str
) -> None:
    """Python uses OpenSSL's strict checks by default."""
    if purpose == "sslclient":
        made = authority.issue_client("alice", public_key(), now_ms=NOW_MS)
    else:
        made = authority.issue_server(["localhost"], public_key(), now_ms=NOW_MS)
    pem = made.public_bytes(serialization.Encoding.PEM)
    words = ["openssl", "verify", "-x509_strict", "-purpose", purpose, "-CAfile", "ca.crt"]
    words += ["-crl_check", "-CRLfile", "crl.pem", "-attime", str(NOW_MS // 1000 + 60)]

    def verify() -> bytes:
        done = subprocess.run(words, input=pem, cwd=authority.path, capture_output=True)
        return done.stdout + done.stderr

    assert b"stdin: OK" in verify()
    authority.issue_crl(now_ms=NOW_MS, revoke=[made.serial_number])
    assert b"certificate revoked" in verify()


def test_extensions_are_those_that_strict_verifiers_ask_for(authority: Authority) -> None:
    for made in (
        authority.issue_client("alice", public_key(), now_ms=NOW_MS),
        authority.issue_server(["localhost"], public_key(), now_ms=NOW_MS),
    ):
        usage = made.extensions.get_extension_for_class(x509.KeyUsage)
        assert usage.critical
        assert usage.value.digital_signature
        assert not usage.value.key_cert_sign
        own = made.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
        theirs = authority.certificate.extensions.get_extension_for_class(
            x509.SubjectKeyIdentifier
        ).value
        assert own.key_identifier == theirs.key_identifier


def test_serial_numbers_differ(authority: Authority) -> None:
    issuer = profiles.Issuer(authority.certificate, odd.key())
    serials = {
        profiles.client_certificate(issuer, "a", public_key(), NOW_MS, 60).serial_number
        for _ in range(20)
    }
    assert len(serials) == 20
