"""An open identity on a client's machine: its name, its broker's address, and its keys.

Its files are in `ciphermq.client.identity.files`. Loading reads files and, with a passphrase, takes
half a second: don't do it in an event loop's thread.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterable
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq import fips, limits
from ciphermq.client.identity import files
from ciphermq.client.identity.files import GroupFiles, IdentitySettings
from ciphermq.client.identity.sealing_keys import SealingKeys
from ciphermq.client.identity.trust import TrustFile
from ciphermq.errors import (
    CertificateError,
    ClockWrong,
    RevocationListStale,
    SenderCertificateNotValid,
    SenderRevoked,
    UntrustedSender,
)
from ciphermq.group_records import VerifiedGroup
from ciphermq.key_records import VerifiedRecord
from ciphermq.keystore import disk
from ciphermq.keystore.interface import Opener, Signer
from ciphermq.keystore.keyring import Keyring
from ciphermq.keystore.signatures import FileSigner
from ciphermq.model import ids
from ciphermq.model.suites import Suite
from ciphermq.net import tls
from ciphermq.pki import dates, keyfile, names
from ciphermq.pki.revocation import RevocationList
from ciphermq.pki.verify import ChainVerifier, key_sha256
from ciphermq.v1.client.reader import V1Reader

if TYPE_CHECKING:
    from ciphermq.keystore.pkcs11.pin import Pin
    from ciphermq.keystore.pkcs11.token import Token


def read_secret(path: Path, passphrase: str | None, token: Token | None) -> bytes | None:
    """The secret that opens the key files of the identity in `path`: from `passphrase`, or
    unwrapped by `token`; None when they are not encrypted. Raises as `Identity.load` does."""
    if (path / files.HSM_WRAPPED).exists():
        from ciphermq.client.identity import tokens

        return tokens.open_secret(path, token)
    return keyfile.read_password(path / files.WRAPPED, passphrase, files.PURPOSE)


class Identity:
    """An identity whose private keys are open. Made by `load`."""

    def __init__(self, path: Path, secret: bytes | None, token: Token | None = None) -> None:
        """See `load`. `secret` opens encrypted key files; `token` holds the keys that are not in
        files."""
        self.path = path
        self.settings = IdentitySettings.read(path)
        self.certificate = files.read_certificate(path)
        self.name = names.client_id_of(self.certificate)
        if self.name != self.settings.name:
            raise CertificateError(
                f"{path / files.SETTINGS} is of {self.settings.name!r}, but the certificate "
                f"{path / files.CERTIFICATE} is of {self.name!r}: put the right one in place"
            )
        self.signer = self._signer(self.certificate, secret, token)
        on_token = self.settings.custody == files.PKCS11
        self.keys = SealingKeys(path / files.SEALING, secret, token=token, on_token=on_token)
        self.trust = TrustFile(path / files.TRUST)
        self.groups = GroupFiles(path / files.GROUPS, self.name)
        """The records of the groups that it owns."""
        self.v1 = V1Reader.load(path, self.settings.one_x, self.keyring)
        """Opens messages of CipherMQ 1.x; None: the identity accepts none."""
        self.told = False
        """Whether the user has seen `warnings` already."""
        self._secret = secret
        self._token = token
        self._outdated: tuple[tuple[bytes, ...], set[bytes]] | None = None
        """The CAs and CRLs on disk, while a newer CRL is in use that could not be stored."""

    @classmethod
    def load(
        cls, path: Path | str, passphrase: str | None = None, *, pin: Pin | None = None
    ) -> Identity:
        """The identity in directory `path`.

        `pin` is that of its hardware token, if it has one; by default it comes from the source in
        ``identity.toml``. The token is used only if it must open the key files.

        Raises `IdentityNotFound`, `PassphraseError` when `passphrase` is wrong or missing,
        `ConfigError` for its settings, `TokenAway`, else another `IdentityError`.
        """
        path = Path(path)
        settings = IdentitySettings.read(path)
        token = None
        if settings.token is not None:
            from ciphermq.client.identity import tokens

            token = tokens.open_token(path, settings.token, pin)
        return cls(path, read_secret(path, passphrase, token), token)

    def _signer(
        self, certificate: x509.Certificate, secret: bytes | None, token: Token | None
    ) -> Signer:
        chain = (certificate.public_bytes(Encoding.DER),)
        held = self.settings.token
        if token is None or held is None or held.signing_id is None:
            return FileSigner(keyfile.read_key(self.path / files.KEY, secret), chain)
        from ciphermq.keystore.pkcs11.signer import TokenSigner

        return TokenSigner(token, held.signing_id, chain)

    @property
    def url(self) -> str:
        """The broker's address."""
        return self.settings.url

    @property
    def server_name(self) -> str | None:
        """The name that the broker's certificate must have; None: the host in `url`."""
        return self.settings.server_name or None

    @property
    def suite(self) -> Suite:
        """The suite of new sealing keys."""
        return Suite.P256 if fips.active() else Suite[self.settings.suite]

    @property
    def keyring(self) -> Keyring:
        """Opens what was sealed to this identity's current key or a former one."""
        return self.keys.keyring

    @property
    def current_key(self) -> Opener:
        """The key that others should seal to."""
        return self.keys.current

    @cached_property
    def ca_ders(self) -> tuple[bytes, ...]:
        """The certificates of the authorities that it trusts."""
        return files.read_authorities(self.path)

    @property
    def crl_ders(self) -> tuple[bytes, ...]:
        """The revocation lists on disk, one for each authority."""
        return files.read_revocation_lists(self.path)

    @cached_property
    def verifier(self) -> ChainVerifier:
        """Checks certificates against this identity's authorities and newest revocation lists.

        Raises `RevocationListStale` when a list on disk is older than one seen before.
        """
        return self._new_verifier(self.ca_ders)

    def _new_verifier(self, authorities: tuple[bytes, ...]) -> ChainVerifier:
        verifier = ChainVerifier(authorities)
        for der in self.crl_ders:
            self.trust.note_crl(verifier.use_crl(der))
        return verifier

    def _whom_it_believes(self) -> tuple[tuple[bytes, ...], set[bytes]]:
        """The authorities and revocation lists on disk."""
        return files.read_authorities(self.path), set(self.crl_ders)

    def refresh(self) -> bool:
        """Load what was renewed on disk: the certificate and its key, authorities, revocation
        lists. Returns whether anything was.

        Raises as `load` and `verifier` do; what can't be loaded leaves the former in place.
        """
        certificate = files.read_certificate(self.path)
        renewed = certificate != self.certificate
        if renewed:
            if names.client_id_of(certificate) != self.name:
                raise CertificateError(
                    f"the certificate {self.path / files.CERTIFICATE} is not of {self.name!r}"
                )
            self.signer = self._signer(certificate, self._secret, self._token)
            self.certificate = certificate
        lists = {crl.der for crl in self.verifier.revocation_lists}
        if self._whom_it_believes() not in ((self.ca_ders, lists), self._outdated):
            # A process that installs a list writes and uses it under this lock.
            with disk.locked(self.path / files.LOCK):
                authorities, _ = self._whom_it_believes()
                verifier = self._new_verifier(authorities)
                verifier.use_newer(self.verifier.revocation_lists)  # those that were not stored
                self.verifier = verifier
                self.ca_ders = authorities
            renewed = True
        return renewed

    def check(self, now_ms: int) -> int:
        """Raise `CertificateError`, with what to do, when the own certificate is not valid now;
        `ClockWrong` when the time can't be right. Returns until when the result is the same, unless
        something is renewed.

        A stale revocation list is no error here: the receiver decides what follows from it.
        """
        try:
            self.verifier.check_signer(self.signer.chain, now_ms, now_ms)
        except SenderRevoked as error:
            raise CertificateError(f"{error}: {files.ANOTHER_KEY.format(self.name)}") from error
        except SenderCertificateNotValid as error:
            begin_ms = dates.to_ms(self.certificate.not_valid_before_utc)
            if now_ms < begin_ms:
                raise ClockWrong(
                    f"{self._title} is valid from {dates.to_text(begin_ms)}, when it was made, but "
                    f"this machine's clock says {dates.to_text(now_ms)}. The clock is probably "
                    "wrong: set it"
                ) from error
            raise CertificateError(
                f"{error}, by this machine's clock. If the clock is right, {self._renewal}"
            ) from error
        except UntrustedSender as error:
            raise CertificateError(f"{error}: {self._renewal}") from error
        except RevocationListStale:
            pass
        # TLS allows no clock skew, so neither does this.
        end_ms = dates.to_ms(self._tls_certificate.not_valid_after_utc)
        if now_ms > end_ms:
            raise CertificateError(
                f"{self._title} expired on {dates.to_text(end_ms)}: {self._renewal}"
            )
        signer_end_ms = dates.to_ms(self.certificate.not_valid_after_utc)
        return max(now_ms, min(end_ms, signer_end_ms, self.verifier.next_date_ms(now_ms)))

    def check_token(self) -> None:
        """Log in to the hardware token, if there is one, and look for the current keys there: an
        error at the start is better than one at the first message.

        Raises a `TokenError`, or `TokenAway`. It waits for a device: don't call it in an event
        loop.
        """
        if self._token is None:
            return
        from ciphermq.keystore.pkcs11.opener import TokenOpener

        if isinstance(self.current_key, TokenOpener):
            self._token.check_private(self.current_key.object_id)
        if (held := self.settings.token) is not None and held.signing_id is not None:
            self._token.check_private(held.signing_id)

    def warnings(self, now_ms: int) -> list[str]:
        """Warnings about what expires soon, or has expired."""
        return files.warnings(self.path, now_ms)

    def ssl_context(
        self, *, protocols: Iterable[str] = (tls.ALPN,), tls_1_2: bool = False
    ) -> ssl.SSLContext:
        """The context for connecting to the broker: with the own certificate, a check of the
        broker's, and TLS 1.3; `tls_1_2` also allows 1.2.

        `protocols`: those to offer; none: connect as clients of CipherMQ 1.x do.
        """
        certificate, key = files.CERTIFICATE, files.KEY
        if self.settings.signs_on_token:
            certificate, key = files.TLS_CERTIFICATE, files.TLS_KEY
        return tls.client_context(
            certificate=self.path / certificate,
            key=self.path / key,
            authority=self.path / files.AUTHORITY,
            revocations=self.path / files.REVOCATION_LIST,
            passphrase=self._secret.decode() if self._secret else None,
            protocols=protocols,
            tls_1_2=tls_1_2,
        )

    def key_record(self, now_ms: int) -> bytes:
        """The key record to register: the last one while it is valid, else a new one."""
        return self.keys.record(self.signer, self.name, now_ms, self._record_end(now_ms))

    def make_key_record(self, now_ms: int, *, after: int = 0) -> bytes:
        """A new key record of the current key, for `limits.KEY_RECORD_LIFETIME`. Its version is
        higher than `after`, and than all before."""
        end_ms = self._record_end(now_ms)
        return self.keys.new_record(self.signer, self.name, now_ms, end_ms, after=after)

    def rotate_key(self, now_ms: int) -> bytes:
        """Start to use a new sealing key, and return its record. The former key is kept, since
        batches sealed to it may still come."""
        self.keys.rotate(self.suite)
        return self.make_key_record(now_ms)

    def accept(self, record: bytes, client: str, now_ms: int) -> VerifiedRecord:
        """The key record of `client`, verified against what the trust file remembers. Raises as
        `TrustFile.accept` does."""
        self._trust_itself(client, now_ms)
        return self.trust.accept(
            record, expected_client=client, verifier=self.verifier, now_ms=now_ms
        )

    def accept_group(
        self, record: bytes, group: str, now_ms: int, *, ended: bool = False
    ) -> VerifiedGroup:
        """The record of `group`, verified against what the trust file remembers. Raises as
        `TrustFile.accept_group` does."""
        self._trust_itself(ids.check_group(group), now_ms)
        return self.trust.accept_group(
            record, expected_group=group, verifier=self.verifier, now_ms=now_ms, ended=ended
        )

    def _trust_itself(self, client: str, now_ms: int) -> None:
        """If `client` is this identity, trust its present certificate key, which may be new.

        If it refused its own record, it could not tell a key that a sender invented from one that
        it lost."""
        known = self.trust.known(client) if client == self.name else None
        if known is not None and known.pin != self._key_sha256.hex():
            self.trust.trust(client, self._key_sha256, now_ms)

    def install_crl(self, der: bytes) -> bool:
        """Store and use this newer revocation list; False when it is known.

        Raises `RevocationListStale` when our authority did not sign it, or it is an old one.
        """
        crl = RevocationList(der, self.verifier.authorities)
        # In use before it is stored: a revocation must hold even if another process has stored the
        # CRL already, or the disk is full.
        newer = self.verifier.use_newer([crl])
        if der in self.crl_ders:
            return newer
        if newer:
            self._outdated = self._whom_it_believes()
        with disk.locked(self.path / files.LOCK):
            self.trust.note_crl(crl)
            self.verifier.use_crl(der, lowest=crl.number)
            files.write_revocation_lists(self.path, crl)
        self._outdated = None
        return True

    @property
    def _key_sha256(self) -> bytes:
        public_key = self.certificate.public_key()
        assert isinstance(public_key, ec.EllipticCurvePublicKey)  # noqa: S101 - a signer has it
        return key_sha256(public_key)

    @property
    def _tls_certificate(self) -> x509.Certificate:
        if not self.settings.signs_on_token:
            return self.certificate
        return files.read_certificate(self.path, files.TLS_CERTIFICATE)

    @property
    def _title(self) -> str:
        return f"the certificate of {self.name!r}"

    @property
    def _renewal(self) -> str:
        return (
            f"renew it with `ciphermq identity renew {self.name}` where the authority is, or have "
            "it signed again with `ciphermq identity request`"
        )

    def _record_end(self, now_ms: int) -> int:
        """A record must not outlive the certificate that signs it."""
        end_ms = dates.to_ms(self.certificate.not_valid_after_utc)
        return max(now_ms + 1, min(now_ms + limits.KEY_RECORD_LIFETIME * 1000, end_ms))
