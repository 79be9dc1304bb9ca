"""The rules by which CRLs are merged, over every order in which they can arrive."""

from __future__ import annotations

from itertools import permutations

import pytest

from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.pki.crl_merge import merge, without_redundant
from ciphermq.crypto.pki.verify import ChainVerifier
from support.security import odd_certificates as odd
from support.security.odd_certificates import DAY_MS, NOW_MS

CA, OTHER = odd.authority(), odd.authority(name="another")


def crl(number: int, revoked: list[int], day: int, ca: odd.Issuer = CA) -> RevocationList:
    """A CRL that is valid for 30 days from `day`; today is day 0."""
    der = odd.crl(ca, number=number, revoked=revoked, start_ms=NOW_MS + day * DAY_MS)
    return RevocationList(der, [ca.certificate])


OLD, VALID, TWIN = crl(4, [4], -3), crl(5, [5], -2), crl(5, [55], -1)
EXPIRED, POSTDATED = crl(6, [6], -40), crl(7, [7], 2)


def outcome(merged: RevocationList) -> tuple[bytes, frozenset[int]]:
    return merged.der, merged.serials


def test_the_order_of_arrival_changes_nothing() -> None:
    for order in permutations([OLD, VALID, TWIN, EXPIRED, POSTDATED]):
        one_by_one = (OLD,)
        for each in order:
            one_by_one = merge(one_by_one, [each], NOW_MS)
        for (merged,) in (one_by_one, merge((), order, NOW_MS)):
            assert outcome(merged) == (TWIN.der, {5, 55, 6, 7})
        assert merge(one_by_one, order, NOW_MS)[0] is one_by_one[0]


@pytest.mark.parametrize("used", [EXPIRED, POSTDATED], ids=["expired", "postdated"])
@pytest.mark.parametrize("day", [-100, 0, 100])
def test_no_clock_brings_back_an_older_crl(used: RevocationList, day: int) -> None:
    assert merge([used], [OLD, VALID], NOW_MS + day * DAY_MS) == (used,)


def test_an_expired_crl_is_used_before_a_postdated_one() -> None:
    assert outcome(merge([EXPIRED], [POSTDATED], NOW_MS)[0]) == (EXPIRED.der, {6, 7})


def test_a_crl_that_was_set_aside_is_used_when_its_date_comes() -> None:
    waiting = merge([VALID], [POSTDATED], NOW_MS)
    assert merge(waiting, (), NOW_MS + 2 * DAY_MS - 1) == waiting
    assert merge(waiting, (), NOW_MS + 2 * DAY_MS) == (POSTDATED,)


def test_only_a_higher_number_ends_a_revocation() -> None:
    waiting = merge([VALID], [POSTDATED], NOW_MS)
    assert [merge(waiting, [crl(number, [], 0)], NOW_MS)[0].serials for number in (5, 6, 7, 8)] == [
        {5, 7},
        {7},
        {7},
        set(),
    ]


def test_two_machines_choose_the_same_of_two_crls_from_one_second() -> None:
    one, other = crl(5, [1], 0), crl(5, [2], 0)
    assert outcome(merge([one], [other], NOW_MS)[0]) == outcome(merge([other], [one], NOW_MS)[0])


def test_each_ca_has_its_own_numbers() -> None:
    foreign = crl(1, [1], 0, OTHER)
    assert merge([VALID], [foreign], NOW_MS) == (VALID, foreign)
    assert not ChainVerifier([odd.der(CA.certificate)]).merge([foreign], NOW_MS)


def test_a_store_keeps_the_newest_crl_and_every_revocation() -> None:
    both = crl(8, [5, 7], 3)
    assert without_redundant([VALID, TWIN, POSTDATED, both, both]) == [both, TWIN]
