"""Who a certificate says its holder is, and what it may not say."""

from __future__ import annotations

import ipaddress

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from ciphermq.crypto.pki import names, profiles
from ciphermq.crypto.pki.profiles import Issuer
from ciphermq.errors import CertificateError, UsageError
from ciphermq.protocol import ids
from support.security import odd_certificates as odd


@pytest.fixture(scope="module")
def issuer() -> Issuer:
    return odd.authority()


def test_what_the_ca_issues_names_its_client(issuer: Issuer) -> None:
    made = profiles.client_certificate(
        issuer, "alice-1.test_X", odd.key().public_key(), odd.NOW_MS, 1000
    )
    assert names.client_id_of(made) == "alice-1.test_X"
    assert names.client_id_of(odd.der(made)) == "alice-1.test_X"
    assert names.may_sign(made)


def test_other_attributes_and_uris_are_ignored(issuer: Issuer) -> None:
    subject = odd.subject("alice", organisation="Acme")
    made = odd.certificate(issuer, subject, uris=["https://acme.example", "ciphermq:alice"])
    assert names.client_id_of(made) == "alice"


def test_the_alternative_name_may_be_missing(issuer: Issuer) -> None:
    assert names.client_id_of(odd.certificate(issuer, uris=None)) == "alice"


@pytest.mark.parametrize(
    ("subject", "sentence"),
    [
        (odd.subject(), "CN.* 0"),
        (odd.subject("alice", "bob"), "CN.* 2"),
        (odd.subject("dead.alice"), "'dead.'"),
        (odd.subject("alice bob"), "client id"),
        (odd.subject("alice\n"), "client id"),
        (odd.subject("älice"), "client id"),
        (odd.subject("alice/../bob"), "client id"),
    ],
)
def test_a_name_that_is_not_a_client_id_is_refused(
    issuer: Issuer, subject: x509.Name, sentence: str
) -> None:
    with pytest.raises(CertificateError, match=sentence):
        names.client_id_of(odd.certificate(issuer, subject, uris=None))


def test_whoever_names_the_server_is_no_client(issuer: Issuer) -> None:
    own_key = odd.key().public_key()
    address = x509.IPAddress(ipaddress.ip_address("10.0.0.7"))
    hosts = x509.SubjectAlternativeName([x509.DNSName("Broker.example"), address])
    server = odd.certificate(
        issuer, "localhost", uris=None, public_key=own_key, extensions=[(hosts, False)]
    )
    other = x509.SubjectAlternativeName([x509.DNSName("elsewhere"), address])
    for wrong, sentence in [
        (server, "own key"),
        (odd.certificate(issuer, "alice", public_key=own_key), "own key"),
        (odd.certificate(issuer, "localhost", uris=None), "'localhost'"),
        (odd.certificate(issuer, "BROKER.example", uris=None), "names 'broker.example'"),
        (odd.certificate(issuer, uris=None, extensions=[(other, False)]), r"names '10\.0\.0\.7'"),
    ]:
        with pytest.raises(CertificateError, match=sentence):
            names.check_not_server(odd.der(wrong), server)
    names.check_not_server(odd.der(odd.certificate(issuer)), server)


@pytest.mark.parametrize("uris", [["ciphermq:bob"], ["ciphermq:alice", "CIPHERMQ:bob"]])
def test_an_alternative_name_of_another_client_is_refused(issuer: Issuer, uris: list[str]) -> None:
    with pytest.raises(CertificateError, match="agree"):
        names.client_id_of(odd.certificate(issuer, uris=uris))


@pytest.mark.parametrize(
    ("usages", "sentence"),
    [
        ([ExtendedKeyUsageOID.SERVER_AUTH], "server's certificate"),
        ([names.SIGNING_USAGE], "clientAuth"),
        ([ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE], "clientAuth"),
        (None, "names no usage"),
    ],
)
def test_a_certificate_without_client_usage_is_refused(
    issuer: Issuer, usages: list[x509.ObjectIdentifier] | None, sentence: str
) -> None:
    with pytest.raises(CertificateError, match=sentence):
        names.client_id_of(odd.certificate(issuer, usages=usages))


def test_a_certificate_with_server_and_client_usage_names_a_client(issuer: Issuer) -> None:
    """As Vault and step-ca issue it by default."""
    both = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    assert names.client_id_of(odd.certificate(issuer, usages=both, uris=None)) == "alice"


@pytest.mark.parametrize(
    ("subject", "others", "client"),
    [
        ("Alice Example", [x509.UniformResourceIdentifier("ciphermq:alice")], "alice"),
        ("alice@example.org", [x509.RFC822Name("alice@example.org")], "alice-"),
        (None, [x509.RFC822Name("ALICE@example.org")], "alice-"),
        (None, [x509.UniformResourceIdentifier("spiffe://example.org/ns/x/sa/pay")], "pay-"),
        (None, [x509.DNSName("billing.example.org")], "billing.example.org"),
    ],
)
def test_names_from_other_cas_become_valid_client_ids(
    issuer: Issuer, subject: str | None, others: list[x509.GeneralName], client: str
) -> None:
    alternatives = (x509.SubjectAlternativeName(others), False)
    made = odd.certificate(
        issuer, odd.subject(*filter(None, [subject])), uris=None, extensions=[alternatives]
    )
    found = names.client_id_of(made)
    assert found.startswith(client)
    assert ids.is_client_id(found)
    assert len(found) == len(client) + 24 * client.endswith("-")


def test_two_addresses_are_never_one_client() -> None:
    assert names.derived("a+b@example.org") != names.derived("a-b@example.org")
    assert ids.is_client_id(names.derived("spiffe://" + "x" * 300))
    assert ids.is_client_id(names.derived("dead.@example.org"))


def test_certificates_of_1x_are_clients_where_they_are_let_in(issuer: Issuer) -> None:
    bare = odd.certificate(issuer, "sender_1", usages=None, uris=None)
    assert names.client_id_of(bare, usage_required=False) == "sender_1"
    assert not names.may_sign(bare)
    server = odd.certificate(issuer, usages=[ExtendedKeyUsageOID.SERVER_AUTH])
    with pytest.raises(CertificateError, match="server's certificate"):
        names.client_id_of(server, usage_required=False)


def test_a_ca_is_no_client(issuer: Issuer) -> None:
    constraints = (x509.BasicConstraints(ca=True, path_length=None), True)
    with pytest.raises(CertificateError, match="CA's certificate"):
        names.client_id_of(odd.certificate(issuer, extensions=[constraints]))


def test_a_brokers_certificate_could_not_be_a_clients_name(issuer: Issuer) -> None:
    made = profiles.server_certificate(
        issuer, ["localhost"], odd.key().public_key(), odd.NOW_MS, 1000
    )
    with pytest.raises(CertificateError, match="client id"):
        names.client_id_of(made)


@pytest.mark.parametrize("data", [b"", b"\x30\x03\x02\x01\x01", b"alice"])
def test_bytes_that_are_not_a_certificate_are_refused(data: bytes) -> None:
    with pytest.raises(CertificateError, match="not a certificate"):
        names.client_id_of(data)


@pytest.mark.parametrize("name", [".", "..", "...", "", "dead.x", "a/b", "a" * 65])
def test_a_name_that_cannot_be_issued_is_a_usage_error(name: str) -> None:
    with pytest.raises(UsageError, match="client id"):
        names.check_issuable(name)


def test_a_request_is_asked_for_its_name_only() -> None:
    assert names.request_name(odd.request("alice")) == "alice"
    with pytest.raises(CertificateError, match="CN"):
        names.request_name(odd.request(odd.subject("alice", "bob")))
    with pytest.raises(CertificateError, match=r"'\.\.'"):
        names.request_name(odd.request(".."))
