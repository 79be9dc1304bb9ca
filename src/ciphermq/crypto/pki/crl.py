"""Reads CRLs and checks their signature, dates and scope.

An unusable CRL is the fault of the machine that has it, not of the certificate that is checked. So
this module raises `RevocationListStale` or `ClockWrong`, which stop a receiver and leave its
messages in the queue. An error that blamed the sender would turn good batches into dead letters.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from functools import lru_cache
from hashlib import sha256

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq._common import limits
from ciphermq.crypto.pki import dates, names
from ciphermq.crypto.pki.names import UNREADABLE
from ciphermq.errors import ClockWrong, RevocationListStale

_KNOWN_CRITICAL = frozenset({x509.CRLNumber.oid, x509.AuthorityKeyIdentifier.oid})

_RENEWAL = "run `ciphermq ca crl` where the CA is; a broker elsewhere needs the new crl.pem"
_NEXT_RUN = "the next run of `ciphermq ca renew` replaces that CRL"
TIMER_STOPPED = "run `ciphermq ca renew` where the CA is, and see why its timer has not"


class RevocationList:
    """The CRL of one CA, with a verified signature. Immutable."""

    def __init__(self, der: bytes, authorities: Sequence[x509.Certificate]) -> None:
        """Parse the CRL `der`, and verify its signature.

        Raises `RevocationListStale` if it is not a complete CRL of one of `authorities`.
        """
        if len(der) > limits.MAX_CRL:
            raise RevocationListStale(f"the CRL has {len(der)} bytes; {limits.MAX_CRL} are allowed")
        try:
            crl = x509.load_der_x509_crl(der)
            self.issuer = _signer(crl, authorities)
            # In DER, the signature is preceded by a byte that counts its unused bits. That byte is
            # not signed, so anybody can change it. `cryptography` would still accept such a CRL,
            # but TLS would then refuse every certificate. So require the byte to be 0.
            if not der.endswith(b"\0" + crl.signature):
                raise RevocationListStale("the CRL's signature is malformed")
            self.number = _number(crl)
            self.number_in_batches = any(
                each.oid == names.NUMBER_IN_BATCHES for each in crl.extensions
            )
            """Whether the CA asks clients to put this CRL's number into each batch."""
            self.grace_days = _grace_days(crl)
            """For how many days after its expiry a certificate can still be renewed, or None if the
            CA does not renew certificates on request.
            """
            self.points = _points(crl)
            """The URIs of the distribution points to which this CRL is restricted, or an empty set
            if it is unrestricted. A restricted CRL covers only the certificates that name one of
            these URIs.
            """
            self.serials = frozenset(entry.serial_number for entry in crl)
            this_update, next_update = crl.last_update_utc, crl.next_update_utc
        except UNREADABLE as error:
            raise RevocationListStale(f"not a CRL: {error}") from error
        if next_update is None:
            raise RevocationListStale("the CRL has no date when it expires")
        self.der = der
        self.issuer_sha256 = sha256(self.issuer.public_bytes(Encoding.DER)).digest()
        """The hash that identifies the CA. CRL numbers can only be compared within one CA."""
        self.issuer_id = self.issuer_sha256.hex()[:16]
        """The short id by which batches and HELLO frames name the CA."""
        self.this_update_ms = dates.to_ms(this_update)
        self.next_update_ms = dates.to_ms(next_update)

        self.set_aside: tuple[RevocationList, ...] = ()
        """Other CRLs of the same CA that are kept together with this one, although they are not in
        use, for example because they are dated in the future. Their revocations count too, and are
        included in this object's `serials`. See `crl_merge` for the rules.
        """
        self._alone: RevocationList | None = None

    @property
    def parts(self) -> tuple[RevocationList, ...]:
        """The individual CRLs that this object combines.

        A CRL in use can carry other CRLs of its CA in `set_aside`, and its `serials` then include
        their revocations. The first part is the CRL in use, with only its own revocations. The CRLs
        of `set_aside` follow.
        """
        return (self._alone or self, *self.set_aside)

    @property
    def ders(self) -> list[bytes]:
        """The DER encoding of each CRL that this object combines, with the CRL in use first."""
        return [part.der for part in self.parts]

    @property
    def latest(self) -> RevocationList:
        """The highest-numbered of the CRLs that this object combines.

        `parts` lists them: the CRL in use, and any other CRLs of the same CA that are kept for
        their revocations or for later use.
        """
        return max(self.parts, key=lambda part: part.number)

    def joined(self, set_aside: Sequence[RevocationList]) -> RevocationList:
        """Return a copy of this CRL that also has the revocations of the CRLs in `set_aside`.

        Only `crl_merge` should call this.
        """
        if not set_aside:
            return self
        both = copy(self)
        both.serials = self.serials.union(*(crl.serials for crl in set_aside))
        both.set_aside, both._alone = tuple(set_aside), self  # noqa: SLF001
        return both

    def is_postdated(self, now_ms: int) -> bool:
        """Return whether the CRL's date is in the future. Like TLS, this allows no clock skew."""
        return now_ms < self.this_update_ms

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the date of the CRL's next update has passed."""
        return now_ms > self.next_update_ms

    def check_current(self, now_ms: int, *, skew: int = limits.CLOCK_SKEW) -> None:
        """Check the CRL's dates.

        Raises `RevocationListStale` if the CRL has expired, and `ClockWrong` if its date is more
        than `skew` seconds in the future.
        """
        if now_ms > self.next_update_ms:
            then = _RENEWAL if self.grace_days is None else TIMER_STOPPED
            raise RevocationListStale(
                f"CRL {self.number} expired on {dates.to_text(self.next_update_ms)}: {then}"
            )
        if now_ms < self.this_update_ms - skew * 1000:
            raise ClockWrong(
                f"CRL {self.number} is dated {dates.to_text(self.this_update_ms)}, but "
                f"this machine's clock says {dates.to_text(now_ms)}: set the clock. If it is "
                f"right, {_RENEWAL if self.grace_days is None else _NEXT_RUN}"
            )

    def warning(self, now_ms: int, then: str | None = None) -> str | None:
        """Return a warning if the CRL expires soon or has expired, else None.

        The warning ends with advice on what to do. Pass `then` to replace the default advice.
        """
        notice_ms = dates.crl_notice_ms(self.this_update_ms, self.next_update_ms)
        what = f"CRL {self.number}"
        said = dates.ending(what, self.next_update_ms, notice_ms, now_ms)
        then = then or (_RENEWAL if self.grace_days is None else TIMER_STOPPED)
        return said and f"{said}: {then}"


def _signer(
    crl: x509.CertificateRevocationList, authorities: Sequence[x509.Certificate]
) -> x509.Certificate:
    for authority in authorities:
        key = authority.public_key()
        if authority.subject == crl.issuer and crl.is_signature_valid(key):  # type: ignore[arg-type]
            return authority
    raise RevocationListStale(
        f"the CRL is not signed by our CA but by {crl.issuer.rfc4514_string()!r}: get the right one"
    )


def _grace_days(crl: x509.CertificateRevocationList) -> int | None:
    for extension in crl.extensions:
        if extension.oid == names.SELF_RENEWAL:
            value = extension.value.public_bytes()
            if value[:2] not in {b"\x02\x01", b"\x02\x02"} or len(value) != 2 + value[1]:
                raise RevocationListStale("the CRL's grace period is malformed")
            return int.from_bytes(value[2:])
    return None


def _points(crl: x509.CertificateRevocationList) -> frozenset[str]:
    for extension in crl.extensions:
        if isinstance(extension.value, x509.IssuingDistributionPoint):
            return names.addresses(extension.value.full_name or ())
    return frozenset()


def _covers_all_clients(found: x509.ExtensionType) -> bool:
    """Return whether the CRL extension `found` is a harmless "issuing distribution point".

    That extension can restrict a CRL to some certificates, or to some reasons for revocation, and
    the CRL might then omit a revoked client. The extension is harmless if it only names the CRL's
    address, or only excludes CAs' certificates.
    """
    return isinstance(found, x509.IssuingDistributionPoint) and not (
        found.only_contains_ca_certs
        or found.only_contains_attribute_certs
        or found.indirect_crl
        or found.only_some_reasons
        or found.relative_name
    )


def _number(crl: x509.CertificateRevocationList) -> int:
    number = None
    for extension in crl.extensions:
        # An unknown critical extension can mark a delta CRL, or a CRL that covers only some
        # certificates. Refuse it, so that it is not mistaken for a complete CRL.
        restricts = extension.critical and extension.oid not in _KNOWN_CRITICAL
        if restricts and not _covers_all_clients(extension.value):
            raise RevocationListStale(
                f"the CRL has a restriction ({extension.oid.dotted_string}) that this "
                "program doesn't know: a plain, complete CRL is needed"
            )
        if isinstance(extension.value, x509.CRLNumber):
            number = extension.value.crl_number
    if number is None:
        raise RevocationListStale("the CRL has no number, so an old one can't be recognised")
    return number


@lru_cache(maxsize=8)
def crl_digest(der: bytes) -> bytes:
    """Return a CRL's SHA-256.

    The result is cached, because a CRL can have 4 MiB, and every client regularly asks the broker
    whether the CRL has changed.
    """
    return sha256(der).digest()
