"""Loads the files of the ``[tls]`` section: the server's identity and trust anchors."""

from __future__ import annotations

import ssl
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq._common import clock, limits, textfile
from ciphermq._common.hints import shell_words
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import exists, is_file
from ciphermq.crypto.pki import authority, certificate_file, dates, names, pem
from ciphermq.crypto.pki.crl import TIMER_STOPPED, RevocationList
from ciphermq.crypto.pki.names import UNREADABLE
from ciphermq.crypto.pki.renewal_request import holder_of, is_later
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import (
    CertificateError,
    ClockWrong,
    ConfigError,
    IdentityError,
    PassphraseError,
    RevocationListStale,
)
from ciphermq.protocol.cmq2.frames import LARGEST_NUMBER
from ciphermq.server.settings import ServerSettings, TlsSection
from ciphermq.transport import tls

RENEWED: Final = "renewed-server.crt"

RENEWAL_OVERDUE: Final = 6 * 3600  # limit
"""With automatic renewal of certificates, the CA sends the broker new CRLs regularly. The broker
warns if it has received none for this many seconds.
"""

_TIMER_WAIT: Final = 2 * 3600
"""Seconds after a server's start in which it doesn't warn that a new CRL is overdue. The CA sends
its CRLs from an hourly timer, which may not have run since the start.
"""


class TlsState(NamedTuple):
    """The server's certificate, and the CAs and CRLs for checking clients."""

    context: ssl.SSLContext
    verifier: ChainVerifier
    certificate: x509.Certificate
    files: TlsSection
    """The paths of the files that were read. If the server's certificate was renewed into another
    file, `cert_path` names that file instead of the configured one.
    """
    stray_key: str | None
    """A warning for the operator if the CA's private key is in the server's directory."""
    in_context: tuple[RevocationList, ...] = ()
    """The CRLs that are loaded into the TLS `context`. The verifier may have newer ones."""

    def check_client(self, certificate: bytes) -> None:
        """Raise `CertificateError` if a client uses this server's own certificate (DER)."""
        names.check_not_server(certificate, self.certificate)

    def recheck(self, certificate: bytes, *, issuer: bool) -> None:
        """Raise `CertificateError` if a client's certificate (DER) is no longer valid.

        The certificate is invalid if it is revoked. With `issuer`, it is also invalid if none of
        the current CAs has issued it.
        """
        loaded = names.load(certificate)
        self.verifier.check_not_revoked(loaded)
        if issuer:
            self.verifier.check_issued_here(loaded)

    def check_start(self, path: Path, now_ms: int, *, lists: bool = True) -> None:
        """Check the dates at the server's start, as `check_dates` does.

        If certificates renew themselves, a server whose certificate has expired may start, so that
        the CA can reach it and renew it. It serves no messages until then.
        """
        if not self.verifier.renews or now_ms < dates.validity_ms(self.certificate)[0]:
            self.check_dates(path, now_ms, lists=lists)

    def check_dates(self, path: Path, now_ms: int, *, lists: bool = True) -> None:
        """Raise an error if the clock is wrong, or the server's certificate or a CRL has expired.

        No client could connect in these cases. `path` is the certificate's file, for error
        messages. Without `lists`, CRLs are not checked. Raises `ClockWrong`, `CertificateError` or
        `RevocationListStale`.
        """
        start_ms = dates.to_ms(self.certificate.not_valid_before_utc)
        expiry_ms = dates.to_ms(self.certificate.not_valid_after_utc)
        if now_ms < start_ms - limits.CLOCK_SKEW * 1000:
            raise ClockWrong(
                f"{path} is valid from {dates.to_text(start_ms)}, but this machine's clock says "
                f"{dates.to_text(now_ms)}: set the clock. If it is right, run "
                f"{_command('server', path)}"
            )
        if now_ms > expiry_ms:
            raise CertificateError(
                f"{path} expired on {dates.to_text(expiry_ms)} (this machine's clock says "
                f"{dates.to_text(now_ms)}): renew it with {_command('server', path)}"
            )
        for crl in self.verifier.revocation_lists if lists else ():
            try:
                crl.check_current(now_ms)
            except RevocationListStale:
                raise RevocationListStale(
                    f"CRL {crl.number} expired on {dates.to_text(crl.next_update_ms)}, "
                    f"so no client could connect: run {_command('crl', path)}"
                ) from None

    def expiries(self) -> dict[str, str]:
        """Return when the certificate, the CA and the CRL expire, as text."""
        return {name: dates.to_text(end_ms) for name, end_ms in self.expiries_ms().items()}

    def expiries_ms(self) -> dict[str, int]:
        """Return when the certificate, the CA and the CRL expire.

        If there are several CAs or CRLs, the earliest date counts.
        """
        authorities = [each.not_valid_after_utc for each in self.verifier.authorities]
        lists = [crl.next_update_ms for crl in self.verifier.revocation_lists]
        return {
            "certificate": dates.to_ms(self.certificate.not_valid_after_utc),
            "authority": min(map(dates.to_ms, authorities)),
            **({"revocation_list": min(lists)} if lists else {}),
        }

    def on_schedule(self, now_ms: int) -> dict[str, bool]:
        """Return whether the automatic renewal of the certificate and of the CRL is on time.

        The result has the same keys as `expiries_ms`, but leaves out what no program renews.
        """
        verifier, found = self.verifier, {}
        if verifier.renews or verifier.dedicated:
            found["certificate"] = not dates.certificate_warning(self.certificate, "", now_ms)
        if verifier.renews:
            lists = verifier.revocation_lists
            found["revocation_list"] = not any(crl.warning(now_ms) for crl in lists)
        return found

    def renewal_age(self, now_ms: int) -> float | None:
        """Return the age in seconds of the CRL, or None unless certificates renew themselves."""
        lists = [crl for crl in self.verifier.revocation_lists if crl.grace_days is not None]
        if not lists:
            return None
        issued_ms = min(crl.this_update_ms for crl in lists) + limits.CLOCK_SKEW * 1000
        return max(0.0, (now_ms - issued_ms) / 1000)

    def describe(self) -> dict[str, str | int]:
        """Return serial number, CAs and CRL, for the audit trail."""
        return {
            "certificate_serial": names.format_serial(self.certificate.serial_number),
            "authorities": len(self.verifier.authorities),
            "revocation_list": min(self.verifier.crl_number, LARGEST_NUMBER),
        }

    def how_to_renew(self, now_ms: int) -> str:
        """Return advice for the operator on how to get the server's next certificate."""
        if self.verifier.dedicated:
            return "see why its issuer has not renewed it"
        if not self.verifier.renews:
            return "run `ciphermq ca server` where the CA is"
        if now_ms < dates.validity_ms(self.certificate)[1]:
            return TIMER_STOPPED
        return "run `ciphermq ca renew --recover` where the CA is"

    def warnings(self, now_ms: int, uptime: float = _TIMER_WAIT) -> list[str]:
        """Return warnings for the operator about everything that expires soon or is revoked."""
        own = dates.certificate_warning(self.certificate, "the server's certificate", now_ms)
        found = [
            own and f"{own}: {self.how_to_renew(now_ms)}",
            *[crl.warning(now_ms) for crl in self.verifier.revocation_lists],
            *[dates.ca_warning(each, now_ms) for each in self.verifier.authorities],
        ]
        age = self.renewal_age(now_ms)
        if age is not None and age > RENEWAL_OVERDUE and uptime >= _TIMER_WAIT:
            found.append(f"no CRL has come for {age // 3600:.0f} hours: {TIMER_STOPPED}")
        try:
            self.verifier.check_not_revoked(self.certificate)
        except CertificateError as error:
            found.append(f"clients refuse this server: {error}; run `ciphermq ca server`")
        return [warning for warning in found if warning]


def _command(name: str, certificate: Path) -> str:
    """Return a ``ciphermq ca`` command line that works here.

    If the CA is beside the server's directory, as ``ciphermq init`` creates it, the command
    includes the option ``--home`` that finds the CA.
    """
    home = certificate.absolute().parent.parent
    if is_file(home / "ca" / authority.CERTIFICATE):
        return f"`ciphermq ca {name} --home {shell_words(home)}`"
    return f"`ciphermq ca {name}` where the CA is, and put what it makes beside {certificate}"


def renewed_path(settings: ServerSettings) -> Path:
    """Return the file for a renewed certificate of a server that can't write `tls.cert_path`."""
    return settings.storage.directory / RENEWED


def certificate_in_use(files: TlsSection, renewed: Path | None) -> Path:
    """Return the file with the server's newest certificate that is not dated in the future."""
    now_ms = clock.now_ms()
    path = certificate_file.in_use(files.cert_path, now_ms)
    with suppress(IdentityError, OSError):
        if renewed is not None and exists(renewed):
            renewed = certificate_file.in_use(renewed, now_ms)
            own, new = first_certificate(path), first_certificate(renewed)
            is_better = is_later(new, own) or not dates.has_begun(own, now_ms)
            if holder_of(new) == holder_of(own) and dates.has_begun(new, now_ms) and is_better:
                return renewed
    return path


def load(files: TlsSection, *, tls_1_2: bool = False, renewed: Path | None = None) -> TlsState:
    """Read the files of the ``[tls]`` section.

    With `tls_1_2`, clients of 1.x may use TLS 1.2. `renewed` is the file that holds the server's
    renewed certificate if `tls.cert_path` can't be written.

    Raises `IdentityError` or `ConfigError` naming the file that can't be used.
    """
    stray_key = _look_for_ca_key(files)
    files = files.model_copy(update={"cert_path": certificate_in_use(files, renewed)})
    context = make_context(files, files.crl_path, tls_1_2)
    authorities = _certificates(files.ca_cert_path)
    ders = [certificate.public_bytes(Encoding.DER) for certificate in authorities]
    verifier = ChainVerifier(ders, dedicated=files.dedicated_issuer)
    if files.crl_path is not None:
        try:
            lists = pem.blocks("X509 CRL", textfile.read_pem(files.crl_path))
            if not lists:
                raise RevocationListStale("it contains no CRL")
            for der in lists:
                verifier.use_crl(der)
        except (OSError, RevocationListStale, IdentityError) as error:
            raise IdentityError(f"the CRL {files.crl_path}: {error}") from error
    certificate = first_certificate(files.cert_path)
    return TlsState(context, verifier, certificate, files, stray_key, verifier.revocation_lists)


@holds_secrets
def make_context(files: TlsSection, revocations: Path | None, tls_1_2: bool) -> ssl.SSLContext:
    """Return a TLS context for these files, with the CRLs in the file `revocations`."""
    password = files.key_password()
    try:
        return tls.server_context(
            certificate=files.cert_path,
            key=files.key_path,
            authority=files.ca_cert_path,
            revocations=revocations,
            passphrase=password,
            tls_1_2=tls_1_2,
        )
    except PassphraseError as error:
        if password is not None:
            raise
        raise PassphraseError(
            f"{error}: put it into a file and name that in tls.key_password_path, or decrypt the "
            f"key with `openssl pkey -in {shell_words(files.key_path)} -out NEW.key`"
        ) from error


def first_certificate(path: Path) -> x509.Certificate:
    """Return the first certificate of a file. Raises `IdentityError`."""
    return _certificates(path)[0]


def _certificates(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(textfile.read_pem(path))
    except (OSError, *UNREADABLE) as error:
        raise IdentityError(f"the certificate {path} can't be read: {error}") from error


def _look_for_ca_key(files: TlsSection) -> str | None:
    """Look for the CA's private key in the server's directories.

    An attacker who breaks into the server must not find the key that signs certificates. So finding
    it raises `ConfigError`. If `allow_authority_key` is set, a warning is returned instead.
    """
    for directory in {path.parent for path in (files.cert_path, files.key_path)}:
        found = authority.key_beneath(directory)
        if found is None:
            continue
        danger = (
            f"the CA's private key {found} is in the server's own directory: move the "
            "key or the CA's directory to another machine, or at least elsewhere"
        )
        if not files.allow_authority_key:
            raise ConfigError(f"{danger}. To accept the risk, set tls.allow_authority_key = true")
        return danger
    return None
