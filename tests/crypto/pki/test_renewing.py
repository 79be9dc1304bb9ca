"""What the CA answers to requests for renewals, and which answers a holder takes."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from ciphermq._common.limits import DAY
from ciphermq.crypto.keystore.signatures import FileSigner
from ciphermq.crypto.pki import dates, keyfile, names, renewal_request, renewing
from ciphermq.crypto.pki.authority import Authority
from ciphermq.crypto.pki.enrolment import ENROLMENT, Enrolment
from ciphermq.crypto.pki.renewal_request import RenewalRequest, check_answer, encode_answer
from ciphermq.crypto.pki.renewing import RenewalOutcome
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import AuthorityError, CertificateError, IdentityError

pytestmark = pytest.mark.extended

START_MS = 1_800_000_000_000


def day(number: float) -> int:
    return START_MS + int(number * dates.DAY_MS)


class Holder:
    """A key, and its first certificate."""

    def __init__(self, authority: Authority, name: str, at: float = 0, **options: bool) -> None:
        self.key = keyfile.new_key(ec.SECP256R1())
        public = self.key.public_key()
        if "." in name:
            self.certificate = authority.issue_server(name.split(), public, now_ms=day(at))
        else:
            self.certificate = authority.issue_client(name, public, now_ms=day(at), **options)
        self.signer = FileSigner(self.key, (self.certificate.public_bytes(Encoding.DER),))

    def asks(self, at: float, *certificates: x509.Certificate) -> bytes:
        return renewal_request.make(self.signer, certificates or [self.certificate], day(at))


def new_ca(path: Path) -> Authority:
    made = Authority.create(path, passphrase=None, now_ms=day(-1))
    made.enrol(lambda _: Enrolment(("alice", "bob"), ("a.example", "10.0.0.1"), days=30))
    return made


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return new_ca(tmp_path / "ca")


def decided(ca: Authority, request: bytes, at: float) -> RenewalOutcome:
    """The outcome. Only a renewal may issue anything."""
    before = len(ca.issued())
    outcome = renewing.decide(ca, request, day(at))
    issued = len(outcome.certificates) if outcome.result == "renewed" else 0
    assert len(ca.issued()) == before + issued
    return outcome


def verifier_of(ca: Authority) -> ChainVerifier:
    return ChainVerifier([ca.certificate.public_bytes(Encoding.DER)], ca.revocation_list().der)


@pytest.mark.parametrize("name", ["alice", "A.example 10.0.0.1"])
def test_a_renewal_keeps_name_key_and_usages_and_is_logged(ca: Authority, name: str) -> None:
    with pytest.MonkeyPatch.context() as patch:  # as an old CA has issued it
        patch.setattr(names, "SIGNING_USAGE", names.OLD_SIGNING_USAGE)
        holder = Holder(ca, name)
    old = holder.certificate
    (new,) = decided(ca, holder.asks(21), 21).certificates
    assert (new.subject, new.public_key()) == (old.subject, old.public_key())
    assert list(new.extensions) == list(old.extensions)
    assert dates.validity_ms(new)[1] == day(51)
    assert names.format_serial(new.serial_number) in (ca.path / renewing.LOG).read_text()
    assert check_answer(encode_answer([new]), [old], verifier_of(ca), day(21)) == (new,)


def test_nothing_is_issued_that_is_not_in_the_log(ca: Authority) -> None:
    request = Holder(ca, "alice").asks(21)
    (ca.path / renewing.LOG).mkdir()
    with pytest.raises(IdentityError, match=renewing.LOG):
        renewing.decide(ca, request, day(21))
    assert len(ca.issued()) == 1


def test_only_the_last_fifteen_days_count(ca: Authority) -> None:
    alice = Holder(ca, "alice")
    assert decided(ca, alice.asks(14), 14).result == "not-due"
    assert decided(ca, alice.asks(14), 16).result == "not-due"
    assert decided(ca, alice.asks(15.1), 16).result == "renewed"


@pytest.mark.parametrize(("name", "at"), [("carol", 300), ("a.example b.example", 300)])
def test_only_the_enrolled_are_renewed(ca: Authority, name: str, at: int) -> None:
    outcome = decided(ca, Holder(ca, name).asks(at), at)
    assert (outcome.result, outcome.needs_operator) == ("not-enrolled", False)


def test_a_request_counts_once(ca: Authority) -> None:
    ca.enrol(lambda old: structs.replace(old, days=3))
    request = Holder(ca, "alice").asks(2.5)
    first = decided(ca, request, 2.5)
    again = decided(ca, request, 5)  # the new certificate is due itself by now
    assert (again.result, again.certificates) == ("repeated", first.certificates)
    ca.enrol(lambda old: structs.replace(old, recovered_ms=day(6)))
    assert [decided(ca, request, at).result for at in (6, 10)] == ["replayed"] * 2


def test_a_request_that_was_held_back_or_is_from_the_future_is_refused(ca: Authority) -> None:
    alice = Holder(ca, "alice")
    assert decided(ca, alice.asks(21), 28.1).result == "replayed"
    assert decided(ca, alice.asks(25), 24).result == "replayed"


def test_a_copy_with_a_former_certificate_gets_the_newest(ca: Authority) -> None:
    alice = Holder(ca, "alice")
    second = decided(ca, alice.asks(21), 21)
    assert decided(ca, alice.asks(35), 35).certificates == second.certificates
    assert decided(ca, alice.asks(42), 42).result == "renewed"


def test_a_request_for_anothers_name_is_forged(ca: Authority, tmp_path: Path) -> None:
    alice, bob = Holder(ca, "alice"), Holder(ca, "bob")
    bobs_tls = Holder(ca, "bob", only_connects=True)
    for request in (
        alice.asks(21, bob.certificate),
        alice.asks(21, alice.certificate, bob.certificate),
        alice.asks(21, alice.certificate, bobs_tls.certificate),
        alice.asks(21, alice.certificate, alice.certificate),
        bobs_tls.asks(21),
        Holder(new_ca(tmp_path / "other"), "alice").asks(21),
    ):
        outcome = decided(ca, request, 21)
        assert (outcome.result, outcome.holder, outcome.needs_operator) == ("forged", "", True)


def test_a_signature_without_the_requests_label_is_refused(ca: Authority) -> None:
    alice = Holder(ca, "alice")
    body = RenewalRequest.parse(alice.asks(21)).body
    assert decided(ca, body + alice.signer.sign(body), 21).result == "forged"


def test_a_certificate_that_the_ca_has_no_record_of_is_not_renewed(ca: Authority) -> None:
    alice = Holder(ca, "alice")
    unrecorded = ca.successor(alice.certificate, day(1))
    assert decided(ca, alice.asks(21, unrecorded), 21).result == "unknown"


def test_no_byte_of_a_request_can_be_changed(ca: Authority) -> None:
    request = Holder(ca, "alice").asks(21)
    changed = [
        request[:at] + bytes([request[at] ^ 1]) + request[at + 1 :] for at in range(len(request))
    ]
    results = {renewing.decide(ca, each, day(21)).result for each in [*changed, request + b"\0"]}
    assert results == {"forged"}


@given(st.binary(max_size=60), st.integers(0, 3))
def test_any_bytes_are_parsed_or_refused(rest: bytes, count: int) -> None:
    for data in (rest, b"CMQN\1" + bytes(8) + bytes([count]) + rest):
        with pytest.raises(CertificateError):
            RenewalRequest.parse(data)
    with suppress(CertificateError):
        renewal_request.parse_answer(b"-----BEGIN CERTIFICATE-----" + rest + b"-----END CERT")


def test_both_certificates_of_a_token_are_renewed(ca: Authority) -> None:
    alice, tls = Holder(ca, "alice"), Holder(ca, "alice", only_connects=True)
    present = [alice.certificate, tls.certificate]
    new = decided(ca, alice.asks(21, *present), 21).certificates
    assert [names.may_sign(each) for each in new] == [True, False]
    assert check_answer(encode_answer(new), present, verifier_of(ca), day(21)) == new
    ca.issue_crl(now_ms=day(22), revoke=[new[1].serial_number])
    assert decided(ca, alice.asks(42, *new), 42).result == "revoked"


@pytest.mark.parametrize(
    ("revoked", "reason", "result"),
    [
        (0, x509.ReasonFlags.key_compromise, "revoked"),
        (0, x509.ReasonFlags.unspecified, "revoked"),
        (0, x509.ReasonFlags.superseded, "renewed"),
        (1, x509.ReasonFlags.superseded, "revoked"),
    ],
)
def test_one_revoked_certificate_ends_the_renewals_of_its_key(
    ca: Authority, revoked: int, reason: x509.ReasonFlags, result: str
) -> None:
    alice = Holder(ca, "alice")
    both = [alice.certificate, *decided(ca, alice.asks(21), 21).certificates]
    ca.issue_crl(now_ms=day(22), revoke=[both[revoked].serial_number], reason=reason)
    assert decided(ca, alice.asks(42, both[1 - revoked]), 42).result == result


def test_a_replaced_key_stays_replaced(ca: Authority) -> None:
    lost, new = Holder(ca, "alice"), Holder(ca, "alice", 1, replace=True)
    assert decided(ca, lost.asks(21), 21).result == "key-replaced"
    ca.issue_crl(now_ms=day(22), revoke=[new.certificate.serial_number])
    assert decided(ca, lost.asks(23), 23).result == "key-replaced"


@pytest.mark.parametrize("result", ["revoked", "key-replaced"])
def test_a_retired_key_needs_no_operator_after_its_grace_period(ca: Authority, result: str) -> None:
    old = Holder(ca, "alice")
    (last,) = decided(ca, old.asks(21), 21).certificates
    if result == "revoked":
        ca.issue_crl(now_ms=day(22), revoke=[last.serial_number])
    else:
        Holder(ca, "alice", 22, replace=True)
    outcomes = [decided(ca, old.asks(at), at) for at in (80, 82)]
    assert [(each.result, each.needs_operator) for each in outcomes] == [
        (result, True),
        (result, False),
    ]


def test_an_expired_certificate_needs_a_recovery_within_the_grace_period(ca: Authority) -> None:
    alice, bob = Holder(ca, "alice"), Holder(ca, "bob")
    later = Holder(ca, "a.example", 10)
    outcome = decided(ca, alice.asks(29), 31)
    assert (outcome.result, "--recover" in outcome.reason) == ("expired", True)
    ca.enrol(lambda old: structs.replace(old, recovered_ms=day(32)))
    assert decided(ca, alice.asks(59), 59).result == "renewed"
    assert decided(ca, bob.asks(61), 61).result == "expired"
    assert decided(ca, later.asks(45), 45).result == "expired", "it expired after that recovery"


def test_renewals_end_with_the_ca(ca: Authority) -> None:
    alice = Holder(ca, "alice", 3640)
    assert decided(ca, alice.asks(3648), 3648).result == "ca-expires"


def test_a_holder_takes_nothing_but_its_own_newer_certificate(
    ca: Authority, tmp_path: Path
) -> None:
    alice = Holder(ca, "alice")
    key = alice.key.public_key()
    present = ca.issue_client("alice", key, now_ms=day(5))
    revoked = ca.issue_client("alice", key, now_ms=day(6))
    good = ca.issue_client("alice", key, now_ms=day(20), lifetime=2 * DAY)  # ends sooner
    ca.issue_crl(now_ms=day(6), revoke=[revoked.serial_number])
    for offered in (
        [alice.certificate],
        [present],
        [revoked],
        [good, good],
        [],
        [ca.issue_client("alice", key, now_ms=day(7), lifetime=DAY)],
        [ca.issue_client("alice", key, now_ms=day(25))],
        [ca.issue_client("bob", key, now_ms=day(20))],
        [ca.issue_client("alice", key, now_ms=day(20), only_connects=True)],
        [new_ca(tmp_path / "other").issue_client("alice", key, now_ms=day(20))],
        [Holder(ca, "alice", 20, replace=True).certificate],
    ):
        with pytest.raises(CertificateError):
            check_answer(encode_answer(offered), [present], verifier_of(ca), day(21))
    assert check_answer(encode_answer([good]), [present], verifier_of(ca), day(21)) == (good,)


def test_a_holder_refuses_a_certificate_that_only_names_its_ca(ca: Authority) -> None:
    present = Holder(ca, "alice").certificate
    genuine = ca.successor(present, day(20)).public_bytes(Encoding.DER)
    forged = names.load(genuine[:-1] + bytes([genuine[-1] ^ 1]))  # the signature is at the end
    with pytest.raises(CertificateError):
        check_answer(encode_answer([forged]), [present], verifier_of(ca), day(21))


def test_a_holder_refuses_an_older_certificate_for_tls(ca: Authority) -> None:
    signing = Holder(ca, "alice").certificate
    older_tls = Holder(ca, "alice", only_connects=True).certificate
    present = [signing, ca.successor(older_tls, day(5))]
    answer = encode_answer([ca.successor(signing, day(20)), older_tls])
    with pytest.raises(CertificateError, match="not newer"):
        check_answer(answer, present, verifier_of(ca), day(21))


@pytest.mark.parametrize("days", [0, 30, 127, 128, 365])
def test_the_crl_states_the_grace_period_while_anybody_is_enrolled(
    ca: Authority, days: int
) -> None:
    ca.enrol(lambda old: structs.replace(old, grace_days=days))
    assert ca.issue_crl(now_ms=day(0)).grace_days == days
    ca.enrol(lambda _: Enrolment())
    assert ca.issue_crl(now_ms=day(0)).grace_days is None


@pytest.mark.parametrize("text", ['{"client": ["alice"]}', '{"days": 0}', '{"clients": "a"}', ""])
def test_a_mistake_in_the_enrolment_renews_nobody(ca: Authority, text: str) -> None:
    request = Holder(ca, "alice").asks(21)
    (ca.path / ENROLMENT).write_text(text)
    with pytest.raises(AuthorityError, match=ENROLMENT):
        renewing.decide(ca, request, day(21))
