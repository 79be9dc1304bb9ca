"""Verifies the certificate that signed a batch or record: its issuer, dates, usage and status.

`cryptography.x509.verification` checks the path (RFC 5280). This module defines the trusted CAs and
the required extensions, and translates the errors.

A chain is exactly one certificate, issued directly by a CA. Intermediate CAs have no use here, and
each would need a CRL of its own.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from hashlib import sha256
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509 import verification

from ciphermq._common import limits
from ciphermq.crypto.keystore import signatures
from ciphermq.crypto.pki import crl_file, crl_merge, dates, names, profiles
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import (
    CertificateError,
    RevocationListStale,
    SenderCertificateNotValid,
    SenderMayNotSign,
    SenderRevoked,
    UntrustedSender,
)

MAX_SIGNERS: Final = 1024
"""How many verified certificates are cached. Each takes 2 kB."""


_SKEW_MS: Final = limits.CLOCK_SKEW * 1000

_Crls = tuple[RevocationList, ...]


@dataclass(frozen=True, slots=True)
class SignerInfo:
    """The properties of a verified certificate that may sign."""

    client_id: str
    public_key: ec.EllipticCurvePublicKey
    key_sha256: bytes
    """The SHA-256 of the public key (SubjectPublicKeyInfo). Senders remember (pin) this hash, to
    notice if a receiver's key changes.
    """
    certificate_sha256: bytes
    not_before_ms: int
    not_after_ms: int
    serial: int

    def verifies(self, signature: bytes, data: bytes) -> bool:
        """Return whether `signature` is a valid signature of this key over `data`."""
        return signatures.verifies(self.public_key, signature, data)


@dataclass(frozen=True, slots=True)
class _Verified:
    """A certificate whose path has been verified, and the CA that issued it."""

    info: SignerInfo
    authority: x509.Certificate
    points: frozenset[str]
    """The URIs of the certificate's CRL distribution points."""
    first_ms: int
    """The earliest time at which both the certificate and its CA are valid."""
    last_ms: int


class ChainVerifier:
    """Verifies certificate chains with one set of CAs and their CRLs.

    Repeated checks are cheap: a chain's path is verified once and cached, and only dates and
    revocation are checked each time.
    """

    def __init__(
        self,
        ca_ders: Sequence[bytes],
        crl_der: bytes | Sequence[bytes] | None = None,
        *,
        dedicated: bool = False,
        lenient: bool = False,
    ) -> None:
        """Trust the CA certificates `ca_ders`. `crl_der` holds their CRLs, one for each CA.

        Normally a CA's certificates are not trusted until the verifier has its CRL. `dedicated`
        says that the CAs issue certificates only for this CipherMQ deployment. Then every client's
        certificate may sign, even without CipherMQ's key usage for signing. A dedicated CA also
        needs no CRL, although its CRL is still checked if there is one.

        `lenient` is for signers that have only a certificate for TLS, and no way to fetch CRLs.
        Every client's certificate may then sign, unless CipherMQ has issued it as TLS-only. A CRL
        is optional, and may have expired.

        Raises `CertificateError` for a certificate that is not a CA's, and `RevocationListStale`
        for a CRL that none of the CAs has signed.
        """
        if not ca_ders:
            raise CertificateError("no CA to trust: its certificate (ca.crt) is missing")
        self.authorities = tuple(_load_authority(der) for der in ca_ders)
        self.dedicated = dedicated
        self._lenient = lenient
        if dedicated and any(map(profiles.is_own_ca, self.authorities)):
            # With `dedicated`, a client's certificate may sign without having the key usage for
            # signing, and the CA needs no CRL. That is unsafe for a CA that CipherMQ has made: its
            # TLS-only certificates could then sign batches, and a broker could withhold its CRL for
            # ever.
            raise CertificateError(
                "dedicated_issuer is for CAs such as cert-manager's, but a CA that `ciphermq init` "
                "made is trusted here: remove the setting, or that CA from ca.crt"
            )
        self._store = verification.Store(list(self.authorities))
        self._crls: dict[x509.Certificate, RevocationList] = {}
        self.revocation_lists: tuple[RevocationList, ...] = ()
        """The CRLs in use, one for each CA that has one. Each change makes a new tuple."""
        self._signers: OrderedDict[bytes, _Verified] = OrderedDict()
        if crl_der is not None:
            for der in [crl_der] if isinstance(crl_der, bytes) else crl_der:
                self.use_crl(der)

    @property
    def crl_number(self) -> int:
        """The highest number among the CRLs in use, or 0 if there are none."""
        return max((crl.number for crl in self._crls.values()), default=0)

    @property
    def renews(self) -> bool:
        """Whether a CA says in its CRL that it renews certificates on request."""
        return any(crl.grace_days is not None for crl in self.revocation_lists)

    def check_not_older(self, before: ChainVerifier) -> None:
        """Raise `RevocationListStale` if this verifier has older CRLs than the verifier `before`.

        Call this before replacing `before` with this verifier. The check fails if both trust a CA,
        `before` has a CRL of that CA, and this verifier has an older one or none.
        """
        for issuer, old in before._crls.items():
            new = self._crls.get(issuer)
            if new is not None and new.number < old.number:
                raise _rollback_error(new.number, old.number)
            if new is None and issuer in self.authorities:
                raise RevocationListStale(
                    f"there is no CRL of {issuer.subject.rfc4514_string()!r} any more"
                )

    def check_not_revoked(self, certificate: x509.Certificate) -> None:
        """Raise `CertificateError` when `certificate` is on its issuer's CRL.

        Expired CRLs are used here too, since a revocation is permanent.
        """
        serial = certificate.serial_number
        for issuer, crl in self._crls.items():
            # Two CAs may have the same name, so check the issuer's signature too.
            if (
                serial in crl.serials
                and certificate.issuer == issuer.subject
                and names.issued_by(certificate, issuer)
            ):
                number = max(part.number for part in crl.parts if serial in part.serials)
                raise CertificateError(
                    f"the certificate (serial {names.format_serial(serial)}) has been revoked, "
                    f"says CRL {number}"
                )

    def check_issued_here(self, certificate: x509.Certificate) -> None:
        """Raise `CertificateError` when none of the CAs has issued `certificate` directly."""
        if not any(names.issued_by(certificate, authority) for authority in self.authorities):
            raise CertificateError(
                f"the certificate was issued by {certificate.issuer.rfc4514_string()!r}, which "
                "is not trusted here any more"
            )

    def use_crl(self, der: bytes) -> RevocationList:
        """Start using the CRL `der` without checking its dates, and return it parsed.

        This is meant for a CRL that was used before, or that is the only one available. Raises
        `RevocationListStale` if none of the CAs has signed it, or if the CRL in use has a higher
        number.
        """
        new = RevocationList(der, self.authorities)
        self.use(new)
        return new

    def use(self, new: RevocationList) -> None:
        """Do the same as `use_crl`, for a CRL that was already parsed with the same CAs."""
        self.check_number(new)
        self.merge((), new.this_update_ms, used=[new])

    def check_number(self, crl: RevocationList) -> None:
        """Raise `RevocationListStale` if the CRL in use has a higher number than `crl`."""
        if (old := self._crls.get(crl.issuer)) is not None and crl.number < old.number:
            raise _rollback_error(crl.number, old.number)

    def crl_of(self, authority: x509.Certificate) -> RevocationList:
        """Return the CRL in use for `authority`, which must have one."""
        return self._crls[authority]

    def merge(
        self, arrived: Iterable[RevocationList], now_ms: int, *, used: Iterable[RevocationList] = ()
    ) -> bool:
        """Merge further CRLs into the CRLs in use, and return whether anything has changed.

        `arrived` are new CRLs, and `used` are CRLs that have been in use on this machine before.
        `crl_merge` has the rules. CRLs of other CAs are ignored.
        """
        new = [part for each in self._of_trusted_cas(arrived) for part in each]
        old, aside = self._of_trusted_cas(used)
        return self._update(lambda own: crl_merge.merge([*own, *old], [*aside, *new], now_ms))

    def resume(self, used: Iterable[RevocationList], now_ms: int) -> None:
        """Restore the CRLs that were in use earlier, for example before a restart.

        The `used` CRLs become the starting point. The CRLs that this verifier has now are then
        treated as new arrivals, so they can't replace a `used` CRL that has a higher number.
        """
        old, aside = self._of_trusted_cas(used)
        self._update(lambda own: crl_merge.merge(old, [*aside, *own], now_ms))

    def _of_trusted_cas(
        self, crls: Iterable[RevocationList]
    ) -> tuple[list[RevocationList], list[RevocationList]]:
        """Return the CRLs in `crls` that this verifier's CAs have signed, in two lists.

        Each object in `crls` is a main CRL, and may carry further CRLs of the same CA in its
        attribute `set_aside`. The first list has the main CRLs. If an object's CA certificate is
        not one of ours, its main CRL is parsed again with our CAs, and the new object carries no
        further CRLs. So that these further CRLs are not lost, they are returned in the second list.
        """
        found, aside = [], []
        for crl in crls:
            if crl.issuer in self.authorities:
                found.append(crl)
            else:  # the CA's certificate may have been reissued with the same key
                found += crl_file.signed_by([crl.der], self.authorities)
                aside += crl_file.signed_by(crl.ders[1:], self.authorities)
        return found, aside

    def _update(self, change: Callable[[_Crls], _Crls]) -> bool:
        while True:
            before, crls = self.revocation_lists, dict(self._crls)
            for crl in change(before):
                if crl.issuer not in crls or crls[crl.issuer].ders != crl.ders:
                    crls[crl.issuer] = crl
            if (after := tuple(crls.values())) == before:
                return False
            # Store the result only if no other thread has changed the CRLs meanwhile. Otherwise
            # start again, so that the other thread's change is not lost.
            if self.revocation_lists is before:
                self._crls, self.revocation_lists = crls, after
                return True

    def copy(self) -> ChainVerifier:
        """Return an independent verifier that starts with the same CAs and CRLs."""
        encoding = serialization.Encoding.DER
        ders = [each.public_bytes(encoding) for each in self.authorities]
        other = ChainVerifier(ders, dedicated=self.dedicated, lenient=self._lenient)
        other._update(lambda _: self.revocation_lists)
        return other

    def next_date_ms(self, now_ms: int) -> int:
        """Return the next time after `now_ms` at which a CA or a CRL expires.

        Until that time, `check_signer` keeps accepting a certificate that it accepts now, unless
        the certificate itself expires or a CRL is replaced.
        """
        ends = [dates.to_ms(each.not_valid_after_utc) + _SKEW_MS for each in self.authorities]
        ends += [crl.next_update_ms for crl in self.revocation_lists]
        return min((end for end in ends if end >= now_ms), default=now_ms)

    def check_signer(self, chain: Sequence[bytes], at_ms: int, now_ms: int) -> SignerInfo:
        """Verify that the certificate could sign at `at_ms` and is not revoked at `now_ms`.

        Return the certificate's properties. Raises a subclass of `UntrustedSender` if the chain is
        at fault, and `RevocationListStale` or `ClockWrong` if this machine can't check the chain
        now.
        """
        # 1. The chain leads to a trusted CA and its certificate may sign.
        leaf = _only_certificate(chain)
        verified = self._signers.get(leaf)
        if verified is None:
            verified = self._verify(leaf, at_ms)
            self._remember(leaf, verified)
        info = verified.info
        # 2. The certificate was valid at the time of signing, allowing for clock skew.
        if not verified.first_ms - _SKEW_MS <= at_ms <= verified.last_ms + _SKEW_MS:
            raise SenderCertificateNotValid(
                f"the certificate of {info.client_id!r} is valid from "
                f"{dates.to_text(verified.first_ms)} to {dates.to_text(verified.last_ms)}, but was "
                f"used on {dates.to_text(at_ms)}"
            )
        # 3. The certificate is not revoked now. The time of signing is irrelevant here, because the
        #    thief of a key can claim any time.
        crl = self._crls.get(verified.authority)
        if crl is None and (self.dedicated or self._lenient):
            return info
        if crl is None:
            raise RevocationListStale(
                f"no CRL of {verified.authority.subject.rfc4514_string()!r}, so no "
                "certificate can be checked: put the CA's crl.pem in place"
            )
        if not self._lenient:
            _check_covers(crl, verified, now_ms)
        if info.serial in crl.serials:
            raise SenderRevoked(
                f"the certificate of {info.client_id!r} (serial "
                f"{names.format_serial(info.serial)}) is revoked"
            )
        return info

    def _verify(self, leaf: bytes, at_ms: int) -> _Verified:
        try:
            certificate = x509.load_der_x509_certificate(leaf)
            info = _signer_info(certificate, leaf, usage_required=not self._lenient)
            self._check_may_sign(certificate, info.client_id)
            authority = self._anchor_of(certificate, _nearest_valid_time(certificate, at_ms))
            points = names.crl_addresses(certificate)
        except CertificateError as error:
            raise UntrustedSender(str(error)) from error
        except names.UNREADABLE as error:
            raise UntrustedSender(f"the sender's certificate can't be read: {error}") from error
        return _Verified(
            info,
            authority,
            points,
            first_ms=max(info.not_before_ms, dates.to_ms(authority.not_valid_before_utc)),
            last_ms=min(info.not_after_ms, dates.to_ms(authority.not_valid_after_utc)),
        )

    def _check_may_sign(self, certificate: x509.Certificate, client_id: str) -> None:
        if self._lenient:
            own = filter(profiles.is_own_ca, self.authorities)
            is_own = any(certificate.issuer == authority.subject for authority in own)
            may_sign = not (is_own and names.only_connects(certificate))
        else:
            may_sign = self.dedicated or names.may_sign(certificate)
        if not may_sign:
            raise SenderMayNotSign(
                f"the certificate of {client_id!r} may not sign batches and key records "
                f"(usage {names.SIGNING_USAGE.dotted_string})"
            )

    def _anchor_of(self, certificate: x509.Certificate, moment: datetime) -> x509.Certificate:
        policy = (
            verification.PolicyBuilder()
            .store(self._store)
            .time(moment)
            .max_chain_depth(0)
            .extension_policies(ca_policy=_CA_POLICY, ee_policy=_SIGNER_POLICY)
        )
        try:
            path = policy.build_client_verifier().verify(certificate, [])
        except verification.VerificationError as error:
            client_id = names.client_id_of(certificate, usage_required=False)
            raise UntrustedSender(
                f"the certificate of {client_id!r} does not lead to our CA: {error}"
            ) from error
        return path.chain[-1]

    def _remember(self, leaf: bytes, verified: _Verified) -> None:
        if len(self._signers) >= MAX_SIGNERS:
            self._signers.popitem(last=False)
        self._signers[leaf] = verified


def _check_covers(crl: RevocationList, verified: _Verified, now_ms: int) -> None:
    """Raise `RevocationListStale` unless `crl` is current, and speaks for this certificate."""
    crl.check_current(now_ms)
    if crl.points and crl.points.isdisjoint(verified.points):
        raise RevocationListStale(
            f"the CRL is only for certificates that name {min(crl.points)}, which "
            f"that of {verified.info.client_id!r} does not: have it issued with that address"
        )


def _rollback_error(number: int, highest: int) -> RevocationListStale:
    return RevocationListStale(
        f"CRL {number} is older than {highest}, which was seen before: somebody may "
        "be replaying an old one; get the newest from the CA"
    )


def _only_certificate(chain: Sequence[bytes]) -> bytes:
    # A batch's header contains the hash of only one certificate. Any further certificates would not
    # be covered by the signature, so none are allowed.
    if len(chain) != 1:
        raise UntrustedSender(f"a chain has one certificate, this one has {len(chain)}")
    if len(chain[0]) > limits.MAX_CHAIN:
        raise UntrustedSender(f"a certificate of {len(chain[0])} bytes: over {limits.MAX_CHAIN}")
    return bytes(chain[0])


def _nearest_valid_time(certificate: x509.Certificate, at_ms: int) -> datetime:
    """Return the time nearest to `at_ms` at which the certificate is valid.

    The path to the CA is verified as of that time, so that the certificate's own dates can't fail
    that check. `check_signer` compares those dates with `at_ms` separately.
    """
    earliest, latest = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return max(earliest, min(latest, dates.from_ms(at_ms)))


def _signer_info(certificate: x509.Certificate, der: bytes, *, usage_required: bool) -> SignerInfo:
    client_id = names.client_id_of(certificate, usage_required=usage_required)
    # The byte before the signature counts its unused bits, and is not signed. `cryptography`
    # accepts a certificate in which somebody has changed that byte, but TLS doesn't.
    if not der.endswith(b"\0" + certificate.signature):
        raise UntrustedSender(f"the certificate of {client_id!r} has a malformed signature")
    key = certificate.public_key()
    if not isinstance(key, ec.EllipticCurvePublicKey) or key.curve.name not in signatures.CURVES:
        raise UntrustedSender(f"the key of {client_id!r} is not on P-256, P-384 or P-521")
    return SignerInfo(
        client_id=client_id,
        public_key=key,
        key_sha256=key_sha256(key),
        certificate_sha256=sha256(der).digest(),
        not_before_ms=dates.to_ms(certificate.not_valid_before_utc),
        not_after_ms=dates.to_ms(certificate.not_valid_after_utc),
        serial=certificate.serial_number,
    )


def key_sha256(key: ec.EllipticCurvePublicKey) -> bytes:
    """Return the SHA-256 of a key's SubjectPublicKeyInfo, which stays the same across renewals."""
    spki = key.public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return sha256(spki).digest()


def _load_authority(der: bytes) -> x509.Certificate:
    certificate = names.load(der)
    try:
        is_ca = names.is_ca(certificate)
    except names.UNREADABLE as error:
        raise CertificateError(f"the CA's certificate can't be read: {error}") from error
    if not is_ca:
        raise CertificateError(
            f"{certificate.subject.rfc4514_string()!r} is not a CA's certificate: "
            "ca.crt must hold the certificate that `ciphermq init` made, or your own CA's"
        )
    return certificate


def _check_authority_constraints(
    _policy: verification.Policy, _certificate: x509.Certificate, found: x509.BasicConstraints
) -> None:
    if not found.ca:
        raise ValueError("not a CA")


def _check_authority_usage(
    _policy: verification.Policy, _certificate: x509.Certificate, found: x509.KeyUsage | None
) -> None:
    if found is not None and not found.key_cert_sign:
        raise ValueError("the CA's key may not sign certificates")


def _check_signer_usage(
    _policy: verification.Policy, _certificate: x509.Certificate, found: x509.KeyUsage | None
) -> None:
    if found is not None and not found.digital_signature:
        raise ValueError("the key may not make signatures")


_CA_POLICY: Final = (
    verification.ExtensionPolicy.permit_all()
    .require_present(
        x509.BasicConstraints, verification.Criticality.AGNOSTIC, _check_authority_constraints
    )
    .may_be_present(x509.KeyUsage, verification.Criticality.AGNOSTIC, _check_authority_usage)
)
"""The extensions required of a CA. This is less strict than the rules for the web, because CAs of
CipherMQ 1.x have no key usage.
"""

_SIGNER_POLICY: Final = verification.ExtensionPolicy.permit_all().may_be_present(
    x509.KeyUsage, verification.Criticality.AGNOSTIC, _check_signer_usage
)
"""The extensions required of a signer's certificate. The client's name and the extended key usage
are checked by the module `names` instead, which raises its own errors.
"""
