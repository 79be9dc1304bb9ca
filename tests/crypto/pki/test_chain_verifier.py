"""Which certificates may sign, for whom, and when."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID
from hypothesis import given
from hypothesis import strategies as st

from ciphermq._common import limits
from ciphermq.crypto.keystore import signatures
from ciphermq.crypto.pki import names, profiles
from ciphermq.crypto.pki.verify import ChainVerifier, key_sha256
from ciphermq.errors import (
    CertificateError,
    ClockWrong,
    RevocationListStale,
    SenderCertificateNotValid,
    SenderMayNotSign,
    SenderRevoked,
    UntrustedSender,
)
from support.security import odd_certificates as odd
from support.security.odd_certificates import DAY_MS, NOW_MS

SKEW_MS = limits.CLOCK_SKEW * 1000
ISSUER = odd.authority(name="ours")
CRL = odd.crl(ISSUER)
KEY = odd.key()
ALICE = odd.der(
    profiles.client_certificate(ISSUER, "alice", KEY.public_key(), NOW_MS, limits.DAY * 365)
)


def verifier(crl: bytes | Sequence[bytes] | None = CRL) -> ChainVerifier:
    return ChainVerifier([odd.der(ISSUER.certificate)], crl)


def check(der: bytes, at_ms: int = NOW_MS, now_ms: int = NOW_MS) -> str:
    return verifier().check_signer([der], at_ms, now_ms).client_id


def test_a_client_of_our_ca_may_sign() -> None:
    info = verifier().check_signer([ALICE], NOW_MS, NOW_MS)
    assert info.client_id == "alice"
    assert info.public_key == KEY.public_key()
    assert info.key_sha256 == key_sha256(KEY.public_key())
    assert info.serial == x509.load_der_x509_certificate(ALICE).serial_number
    assert info.not_before_ms == NOW_MS - SKEW_MS
    assert info.not_after_ms == NOW_MS + 365 * DAY_MS
    assert info.verifies(signatures.sign(KEY, b"data"), b"data")
    assert not info.verifies(signatures.sign(KEY, b"data"), b"date")


@pytest.mark.parametrize("curve", [ec.SECP256R1(), ec.SECP384R1(), ec.SECP521R1()])
def test_every_usual_curve_is_taken(curve: ec.EllipticCurve) -> None:
    key = odd.key(curve)
    assert check(odd.der(odd.certificate(ISSUER, public_key=key.public_key()))) == "alice"


def test_a_verified_signer_is_cached() -> None:
    judge = verifier()
    assert judge.check_signer([ALICE], NOW_MS, NOW_MS) is judge.check_signer(
        [ALICE], NOW_MS + 5, NOW_MS + 5
    )


def test_the_cache_of_signers_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ciphermq.crypto.pki.verify.MAX_SIGNERS", 2)
    judge = verifier()
    ders = [odd.der(odd.certificate(ISSUER)) for _ in range(4)]
    for der in ders * 2:
        assert judge.check_signer([der], NOW_MS, NOW_MS).client_id == "alice"
    assert len(judge._signers) == 2


# --- the chain ------------------------------------------------------------------------------------


def test_a_certificate_of_another_ca_is_refused() -> None:
    with pytest.raises(UntrustedSender, match=r"'alice'.*our CA"):
        check(odd.der(odd.certificate(odd.authority(name="ours"))))


def test_a_self_signed_certificate_is_refused() -> None:
    key = odd.key()
    own = odd.authority(name="alice", with_key=key, extensions=())
    with pytest.raises(UntrustedSender):
        check(odd.der(odd.certificate(own)))


def test_a_client_cannot_issue_for_others() -> None:
    alice = profiles.Issuer(x509.load_der_x509_certificate(ALICE), KEY)
    forged = odd.der(odd.certificate(alice, "bob", uris=None))
    with pytest.raises(UntrustedSender, match=r"'bob'.*our CA"):
        check(forged)
    with pytest.raises(UntrustedSender, match=r"one certificate.* 2"):
        verifier().check_signer([forged, ALICE], NOW_MS, NOW_MS)


@pytest.mark.parametrize("chain", [[], [ALICE, ALICE], [ALICE, odd.der(ISSUER.certificate)]])
def test_nothing_travels_beside_the_one_certificate(chain: list[bytes]) -> None:
    with pytest.raises(UntrustedSender, match="one certificate"):
        verifier().check_signer(chain, NOW_MS, NOW_MS)


def test_an_oversized_certificate_is_refused() -> None:
    with pytest.raises(UntrustedSender, match="4096"):
        check(ALICE.ljust(5000))


@given(st.integers(0, len(ALICE) - 1), st.integers(1, 255))
def test_any_changed_byte_is_refused(at: int, flip: int) -> None:
    changed = bytearray(ALICE)
    changed[at] ^= flip
    with pytest.raises(UntrustedSender):
        check(bytes(changed))


def test_a_signature_with_an_unused_bit_is_refused() -> None:
    """`cryptography` accepts such a signature if its last bit is 0."""
    issued = (odd.certificate(ISSUER) for _ in range(100))
    certificate = next(each for each in issued if each.signature[-1] % 2 == 0)
    der, signature = odd.der(certificate), certificate.signature
    assert check(der)
    with pytest.raises(UntrustedSender):
        check(der.replace(b"\0" + signature, b"\1" + signature))


@given(st.binary(max_size=600))
def test_random_bytes_are_refused(data: bytes) -> None:
    with pytest.raises(UntrustedSender):
        check(data)


def test_a_name_with_an_invalid_string_type_is_refused() -> None:
    """The exception of `cryptography` differs by version, and none of them may stop a receiver."""
    common_name = bytes.fromhex("0603550403")  # its identifier; then comes the type of the text
    assert ALICE.count(common_name + b"\x0c") == 2
    with pytest.raises(UntrustedSender, match="read"):
        check(ALICE.replace(common_name + b"\x0c", common_name + b"\x19"))


def test_an_unknown_critical_extension_is_refused() -> None:
    unknown = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\x05\x00")
    with pytest.raises(UntrustedSender, match="critical"):
        check(odd.der(odd.certificate(ISSUER, extensions=[(unknown, True)])))


def test_a_key_that_may_not_make_signatures_is_refused() -> None:
    usage = x509.KeyUsage(
        digital_signature=False,
        key_agreement=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_cert_sign=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )
    with pytest.raises(UntrustedSender, match="signatures"):
        check(odd.der(odd.certificate(ISSUER, extensions=[(usage, True)])))


def test_a_key_that_is_not_for_ecdsa_is_refused() -> None:
    key = rsa.generate_private_key(65537, 2048).public_key()
    with pytest.raises(UntrustedSender, match=r"P-256.*P-384.*P-521"):
        check(odd.der(odd.certificate(ISSUER, public_key=key)))


# --- what it may do, and who it is ----------------------------------------------------------------


def test_a_certificate_for_tls_alone_cannot_sign() -> None:
    tls_only = odd.certificate(ISSUER, usages=[ExtendedKeyUsageOID.CLIENT_AUTH])
    with pytest.raises(SenderMayNotSign, match="'alice'"):
        check(odd.der(tls_only))


@pytest.mark.parametrize(
    "changes",
    [
        {"usages": [ExtendedKeyUsageOID.SERVER_AUTH, names.SIGNING_USAGE]},
        {"usages": None},
        {"name": odd.subject("alice", "bob")},
        {"uris": ["ciphermq:bob"]},
    ],
    ids=["server", "no usage", "two names", "two minds"],
)
def test_a_certificate_that_is_not_a_clients_cannot_sign(changes: dict[str, object]) -> None:
    with pytest.raises(UntrustedSender):
        check(odd.der(odd.certificate(ISSUER, **changes)))  # type: ignore[arg-type]


# --- dates ----------------------------------------------------------------------------------------


def test_a_certificate_must_be_valid_at_the_time_of_signing() -> None:
    der = odd.der(odd.certificate(ISSUER, start_ms=NOW_MS - 9 * DAY_MS, end_ms=NOW_MS - DAY_MS))
    early = odd.authority(name="ours", start_ms=NOW_MS - 99 * DAY_MS, with_key=ISSUER.key)
    judge = ChainVerifier([odd.der(early.certificate)], CRL)
    assert judge.check_signer([der], NOW_MS - 2 * DAY_MS, NOW_MS).client_id == "alice"
    with pytest.raises(SenderCertificateNotValid, match="valid from"):
        judge.check_signer([der], NOW_MS, NOW_MS)


@pytest.mark.parametrize("first", [True, False])
def test_clocks_may_differ_by_five_minutes(first: bool) -> None:
    certificate = odd.certificate(ISSUER)
    start, end = NOW_MS - DAY_MS, NOW_MS + 100 * DAY_MS
    judge = verifier()
    if not first:
        judge.check_signer([odd.der(certificate)], NOW_MS, NOW_MS)
    for at_ms in (start - SKEW_MS, start, end, end + SKEW_MS):
        assert judge.check_signer([odd.der(certificate)], at_ms, NOW_MS).client_id == "alice"
    for at_ms in (start - SKEW_MS - 1, end + SKEW_MS + 1):
        with pytest.raises(SenderCertificateNotValid):
            judge.check_signer([odd.der(certificate)], at_ms, NOW_MS)


def test_a_ca_that_has_expired_vouches_for_nobody() -> None:
    ending = odd.authority(start_ms=NOW_MS - 9 * DAY_MS, end_ms=NOW_MS - DAY_MS)
    der = odd.der(odd.certificate(ending, start_ms=NOW_MS - 9 * DAY_MS))
    judge = ChainVerifier([odd.der(ending.certificate)], odd.crl(ending))
    assert judge.check_signer([der], NOW_MS - 2 * DAY_MS, NOW_MS).client_id == "alice"
    with pytest.raises(SenderCertificateNotValid):
        judge.check_signer([der], NOW_MS, NOW_MS)
    fresh = ChainVerifier([odd.der(ending.certificate)], odd.crl(ending))
    with pytest.raises(UntrustedSender):
        fresh.check_signer([der], NOW_MS, NOW_MS)


@given(st.integers(0, 253_402_300_799_999))
def test_any_time_a_header_can_hold_is_judged(at_ms: int) -> None:
    try:
        assert verifier().check_signer([ALICE], at_ms, NOW_MS).client_id == "alice"
    except SenderCertificateNotValid:
        assert not NOW_MS - 2 * SKEW_MS <= at_ms <= NOW_MS + 365 * DAY_MS + SKEW_MS


# --- revocation -----------------------------------------------------------------------------------


def test_a_revoked_certificate_is_refused_at_any_signing_time() -> None:
    info = verifier().check_signer([ALICE], NOW_MS, NOW_MS)
    judge = verifier(odd.crl(ISSUER, number=2, revoked=[info.serial]))
    for at_ms in (NOW_MS - SKEW_MS, NOW_MS, NOW_MS + DAY_MS):
        with pytest.raises(SenderRevoked, match="'alice'"):
            judge.check_signer([ALICE], at_ms, NOW_MS)


def test_a_newer_crl_counts_at_once_for_who_was_seen_before() -> None:
    judge = verifier()
    info = judge.check_signer([ALICE], NOW_MS, NOW_MS)
    assert judge.crl_number == 1
    judge.use_crl(odd.crl(ISSUER, number=2, revoked=[info.serial]))
    assert judge.crl_number == 2
    with pytest.raises(SenderRevoked):
        judge.check_signer([ALICE], NOW_MS, NOW_MS)


def test_an_older_crl_does_not_replace_a_newer_one() -> None:
    judge = verifier(odd.crl(ISSUER, number=5))
    judge.use_crl(odd.crl(ISSUER, number=5))
    with pytest.raises(RevocationListStale, match=r"CRL 4 .* 5"):
        judge.use_crl(odd.crl(ISSUER, number=4))
    assert judge.crl_number == 5


def test_without_a_crl_nobody_is_trusted_and_it_is_no_fault_of_the_sender() -> None:
    judge = verifier(None)
    assert judge.crl_number == 0
    with pytest.raises(RevocationListStale, match=r"crl\.pem"):
        judge.check_signer([ALICE], NOW_MS, NOW_MS)


def test_an_expired_crl_stops_the_receiver() -> None:
    with pytest.raises(RevocationListStale, match="expired"):
        check(ALICE, now_ms=NOW_MS + 31 * DAY_MS)


def test_a_clock_before_the_crl_stops_the_receiver() -> None:
    with pytest.raises(ClockWrong):
        check(ALICE, now_ms=NOW_MS - DAY_MS)


def test_each_of_two_cas_needs_its_own_crl() -> None:
    second = odd.authority(name="the next one")
    bob = odd.der(odd.certificate(second, "bob", uris=None))
    ders = [odd.der(ISSUER.certificate), odd.der(second.certificate)]
    judge = ChainVerifier(ders, [CRL])
    assert judge.check_signer([ALICE], NOW_MS, NOW_MS).client_id == "alice"
    with pytest.raises(RevocationListStale, match="the next one"):
        judge.check_signer([bob], NOW_MS, NOW_MS)
    judge.use_crl(odd.crl(second, number=40))
    assert judge.check_signer([bob], NOW_MS, NOW_MS).client_id == "bob"
    assert len(judge.revocation_lists) == 2


# --- CAs ------------------------------------------------------------------------------------------


def test_a_verifier_needs_at_least_one_ca() -> None:
    with pytest.raises(CertificateError, match=r"ca\.crt"):
        ChainVerifier([])


@pytest.mark.parametrize("der", [ALICE, b"nonsense"])
def test_an_invalid_ca_certificate_is_refused(der: bytes) -> None:
    with pytest.raises(CertificateError):
        ChainVerifier([der])


def test_a_ca_made_by_1x_is_accepted() -> None:
    bare = odd.authority(extensions=[(x509.BasicConstraints(ca=True, path_length=None), False)])
    judge = ChainVerifier([odd.der(bare.certificate)], odd.crl(bare))
    assert judge.check_signer([odd.der(odd.certificate(bare))], NOW_MS, NOW_MS)


def test_a_ca_whose_key_may_not_certify_vouches_for_nobody() -> None:
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=False,
        crl_sign=True,
        key_agreement=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        encipher_only=False,
        decipher_only=False,
    )
    constraints = x509.BasicConstraints(ca=True, path_length=None)
    weak = odd.authority(extensions=[(constraints, True), (usage, True)])
    judge = ChainVerifier([odd.der(weak.certificate)], odd.crl(weak))
    with pytest.raises(UntrustedSender):
        judge.check_signer([odd.der(odd.certificate(weak))], NOW_MS, NOW_MS)
