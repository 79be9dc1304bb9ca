"""Which CRLs are accepted, and when they expire."""

from __future__ import annotations

import pytest
from cryptography import x509
from hypothesis import given
from hypothesis import strategies as st

from ciphermq._common import limits
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.pki.profiles import Issuer
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import ClockWrong, RevocationListStale
from support.security import odd_certificates as odd
from support.security.odd_certificates import DAY_MS, NOW_MS

ISSUER = odd.authority()
GOOD = odd.crl(ISSUER, number=7, revoked=[5, 2**158])


def read(der: bytes, issuer: Issuer = ISSUER) -> RevocationList:
    return RevocationList(der, [issuer.certificate])


def test_a_crl_says_its_number_its_dates_and_who_is_on_it() -> None:
    crl = read(GOOD)
    assert crl.number == 7
    assert crl.serials == {5, 2**158}
    assert (crl.this_update_ms, crl.next_update_ms) == (NOW_MS, NOW_MS + 30 * DAY_MS)
    assert crl.issuer == ISSUER.certificate
    assert crl.der == GOOD


def test_a_crls_issuer_is_found_among_several_cas() -> None:
    other = odd.authority()
    crl = RevocationList(GOOD, [other.certificate, ISSUER.certificate])
    assert crl.issuer == ISSUER.certificate


def test_a_crl_of_another_ca_is_refused() -> None:
    with pytest.raises(RevocationListStale, match="our CA"):
        read(odd.crl(odd.authority(name="elsewhere")))


def test_a_forged_crl_in_our_cas_name_is_refused() -> None:
    with pytest.raises(RevocationListStale, match="our CA"):
        read(odd.crl(ISSUER, signed_by=odd.key()))


def test_a_crl_without_a_number_is_refused() -> None:
    with pytest.raises(RevocationListStale, match="number"):
        read(odd.crl(ISSUER, number=None))


@pytest.mark.parametrize(
    "extension",
    [
        x509.DeltaCRLIndicator(1),
        x509.IssuingDistributionPoint(
            full_name=None,
            relative_name=None,
            only_contains_user_certs=False,
            only_contains_ca_certs=True,
            only_some_reasons=None,
            indirect_crl=False,
            only_contains_attribute_certs=False,
        ),
    ],
    ids=["delta", "part"],
)
def test_a_partial_crl_is_refused(extension: x509.ExtensionType) -> None:
    with pytest.raises(RevocationListStale, match="restriction"):
        read(odd.crl(ISSUER, extensions=[(extension, True)]))


def test_a_crl_with_a_distribution_point_covers_only_certificates_that_name_it() -> None:
    """As step-ca issues it."""
    address = x509.UniformResourceIdentifier("https://ca.example/1.0/crl")
    scope = x509.IssuingDistributionPoint([address], None, True, False, None, False, False)
    der = odd.crl(ISSUER, extensions=[(scope, True)])
    verifier = ChainVerifier([odd.der(ISSUER.certificate)], der)
    point = x509.DistributionPoint([address], None, None, None)
    named = odd.certificate(ISSUER, extensions=[(x509.CRLDistributionPoints([point]), False)])
    verifier.check_signer([odd.der(named)], NOW_MS, NOW_MS)
    with pytest.raises(RevocationListStale, match="https://ca"):
        verifier.check_signer([odd.der(odd.certificate(ISSUER))], NOW_MS, NOW_MS)


def test_an_oversized_crl_is_refused() -> None:
    with pytest.raises(RevocationListStale, match="bytes"):
        read(GOOD.ljust(limits.MAX_CRL + 1))


@given(st.integers(0, len(GOOD) - 1), st.integers(1, 255))
def test_any_changed_byte_is_refused(at: int, flip: int) -> None:
    changed = bytearray(GOOD)
    changed[at] ^= flip
    with pytest.raises(RevocationListStale):
        read(bytes(changed))


@given(st.binary(max_size=300))
def test_random_bytes_are_refused(data: bytes) -> None:
    with pytest.raises(RevocationListStale):
        read(data)


def test_an_expired_crl_is_stale_and_says_what_to_do() -> None:
    crl = read(GOOD)
    crl.check_current(NOW_MS + 30 * DAY_MS)
    with pytest.raises(RevocationListStale, match=r"CRL 7 expired.*`ciphermq ca crl`"):
        crl.check_current(NOW_MS + 30 * DAY_MS + 1)


def test_a_crl_from_the_future_means_a_wrong_clock() -> None:
    crl = read(GOOD)
    crl.check_current(NOW_MS - limits.CLOCK_SKEW * 1000)
    with pytest.raises(ClockWrong, match="clock"):
        crl.check_current(NOW_MS - limits.CLOCK_SKEW * 1000 - 1)


def test_the_warning_comes_on_day_twenty() -> None:
    crl = read(GOOD)
    assert crl.warning(NOW_MS + 20 * DAY_MS - 1) is None
    assert crl.warning(NOW_MS + 20 * DAY_MS) is not None
    soon = crl.warning(NOW_MS + 29 * DAY_MS)
    assert soon is not None
    assert soon.startswith("CRL 7 expires in 1 day")
    today = crl.warning(NOW_MS + 29 * DAY_MS + 1)
    assert today is not None
    assert "expires today" in today
    late = crl.warning(NOW_MS + 31 * DAY_MS)
    assert late is not None
    assert "expired on" in late
