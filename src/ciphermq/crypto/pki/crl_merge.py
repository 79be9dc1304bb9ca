"""Decides which CRL of each CA to use, and which other CRLs add revocations. Does no I/O.

Clients, brokers and ZeroMQ contexts get CRLs from files, caches, peers and a database. Each reads
them, calls `merge`, and stores the result. For each CA:

1. Once a CRL has been in use, CRLs with a lower number are ignored, whatever the clock says. An
   attacker could replay an old CRL, and a clock that is set back makes the newest CRL look
   postdated (dated in the future).
2. Of the remaining CRLs, a valid CRL is used before an expired one, and an expired one before a
   postdated one. So a CA with a wrong clock can't stop a machine whose clock is right.
3. Among equally valid CRLs the highest number wins, and then the latest date. The date matters
   because a CA that was restored from a backup can issue one number twice.
4. An unused CRL whose number is not below the number of the CRL in use is *set aside*: it is kept,
   and its revocations count too. So only a CRL with a higher number can end a revocation.
5. The newest postdated CRL is set aside even if it adds no revocations, so that it can be used when
   its date comes. It might not arrive again before the CRL in use expires.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ciphermq.crypto.pki.crl import RevocationList


def merge(
    used: Iterable[RevocationList], arrived: Iterable[RevocationList], now_ms: int
) -> tuple[RevocationList, ...]:
    """Choose the CRL to use for each CA, and return the chosen CRLs.

    Each result carries, in `set_aside`, the CA's other CRLs that still matter.

    `used` are CRLs that have been in use on this machine, and `arrived` are any others. Both may
    contain earlier results of this function, whose `set_aside` CRLs are then considered again. So a
    CRL that was dated in the future comes into use once its date has come. If nothing changes for a
    CA, its result is the same object that was passed in `used`.
    """
    used = list(used)
    lowest = {ca: max(crl.number for crl in crls) for ca, crls in _by_ca(used).items()}
    return tuple(
        _merge_one(crls, lowest.get(ca, 0), now_ms)
        for ca, crls in _by_ca([*used, *arrived]).items()
    )


def _merge_one(crls: Sequence[RevocationList], lowest: int, now_ms: int) -> RevocationList:
    known = [part for crl in crls for part in crl.parts if part.number >= lowest]
    best = max(
        known,
        key=lambda crl: (not crl.is_postdated(now_ms), not crl.has_expired(now_ms), _recency(crl)),
    )
    aside = revoking_more(best, known)
    upcoming = max((best, *(crl for crl in known if crl.is_postdated(now_ms))), key=_recency)
    if all(upcoming.der != each.der for each in (best, *aside)):
        aside = sorted([upcoming, *aside], key=_recency, reverse=True)
    ders = [each.der for each in (best, *aside)]
    return next((crl for crl in crls if crl.ders == ders), None) or best.joined(aside)


def revoking_more(in_use: RevocationList, others: Iterable[RevocationList]) -> list[RevocationList]:
    """Return the CRLs in `others` that revoke certificates which `in_use` doesn't.

    Only CRLs from the same CA as `in_use` count, and only if their CRL number is at least that of
    `in_use`. The newest comes first.
    """
    own = (crl for crl in others if crl.issuer_sha256 == in_use.issuer_sha256)
    return _adding_to(in_use, (crl for crl in own if crl.number >= in_use.number))


def without_redundant(crls: Iterable[RevocationList]) -> list[RevocationList]:
    """Return the newest CRL of each CA, and any older CRLs that revoke further certificates."""
    found = []
    for own in _by_ca(crls).values():
        newest = max(own, key=_recency)
        found += [newest, *_adding_to(newest, own)]
    return found


def _adding_to(first: RevocationList, crls: Iterable[RevocationList]) -> list[RevocationList]:
    found, serials = [], first.serials
    for crl in sorted(crls, key=_recency, reverse=True):
        if crl is not first and not crl.serials <= serials:
            found.append(crl)
            serials |= crl.serials
    return found


def _recency(crl: RevocationList) -> tuple[int, ...]:
    """Return a sort key that puts newer CRLs last.

    A CRL's date has only whole seconds, so two CRLs can have the same number and date. Their
    entries then decide the order, so that every server of a cluster chooses the same CRL.
    """
    return crl.number, crl.this_update_ms, len(crl.serials), hash(crl.serials)


def _by_ca(crls: Iterable[RevocationList]) -> dict[bytes, list[RevocationList]]:
    found: dict[bytes, list[RevocationList]] = {}
    for crl in crls:
        found.setdefault(crl.issuer_sha256, []).append(crl)
    return found
