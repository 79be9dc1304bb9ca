"""A loaded identity on a client's machine: its name, its broker's address, and its keys.

`ciphermq.identity.files` lists its files. Loading reads files and, with a passphrase, takes
half a second: don't do it in an event loop's thread.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq._common import clock, limits
from ciphermq._common.hints import shell_words
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import exists
from ciphermq._common.telemetry import get_logger
from ciphermq.crypto import fips, key_records
from ciphermq.crypto.group_records import VerifiedGroup
from ciphermq.crypto.key_records import VerifiedRecord
from ciphermq.crypto.keystore.interface import Opener, Signer
from ciphermq.crypto.keystore.keyring import Keyring
from ciphermq.crypto.keystore.signatures import FileSigner
from ciphermq.crypto.pki import dates, keyfile, names
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.pki.verify import ChainVerifier, key_sha256
from ciphermq.errors import (
    CertificateError,
    ClockWrong,
    IdentityError,
    IdentityNotWritten,
    KeyRecordError,
    RevocationListStale,
    SenderCertificateNotValid,
    SenderRevoked,
    UntrustedSender,
)
from ciphermq.identity import files, variable
from ciphermq.identity.directory import IdentityDirectory, store_crl
from ciphermq.identity.files import IdentitySettings
from ciphermq.identity.group_files import GroupFiles
from ciphermq.identity.sealing_keys import SealingKeys
from ciphermq.identity.v1_reader import load_v1_reader
from ciphermq.protocol import ids
from ciphermq.protocol.suites import Suite
from ciphermq.transport import revoked_peers, tls

if TYPE_CHECKING:
    from ciphermq.crypto.keystore.pkcs11.pin import Pin
    from ciphermq.crypto.keystore.pkcs11.token import Token
    from ciphermq.identity.scheduled_keys import ScheduledKeys

KEY_RECORD_LIFETIME: Final = 365 * limits.DAY  # limit
"""How long a client's key record is valid, and so how long others can send to it while it is
offline.

A key record also expires with its certificate.
"""

_log = get_logger("client")


@holds_secrets
def read_secret(path: Path, passphrase: str | None, token: Token | None) -> bytes | None:
    """Return the secret that opens the identity's key files, or None if they aren't encrypted.

    The secret is decrypted with `passphrase` or by `token`. Raises as `Identity.load` does.
    """
    if exists(path / files.HSM_WRAPPED):
        from ciphermq.identity import tokens

        return tokens.open_secret(path, token)
    return keyfile.read_password(path / files.WRAPPED, passphrase, files.PURPOSE)


class Identity:
    """A client's name, certificate and open private keys, and the CAs and CRLs that it trusts.

    Use `load` to open one, or let `connect` do that. The methods read files and may wait for a
    hardware token, so call them outside of an event loop's thread.

    Args:
        path: The identity's directory. If it is read-only, or $CIPHERMQ_STATE_HOME is set, files
            that change are kept in a separate state directory.
        secret: The password of the key files, or None if they are not encrypted. `load` obtains
            this password with the passphrase or the token.
        token: The hardware token with the keys that are not in files.

    Attributes:
        name: The client id.
        certificate: The client's certificate.
        state: The directory for files that change: either `path` or the state directory.

    Raises:
        IdentityError: A file is missing or unusable.
        ConfigError: `identity.toml` has an invalid value.
    """

    @holds_secrets
    def __init__(self, path: Path, secret: bytes | None, token: Token | None = None) -> None:
        self.path = path
        self.settings = IdentitySettings.read(path)
        self.directory = IdentityDirectory(path)
        self.state = self.directory.state
        with suppress(IdentityNotWritten):
            # Some operations need no state directory, so this is not an error yet. `warnings`
            # reports the problem.
            self.directory.make_state()
        self.trust = self.directory.trust()
        self.trust.follows_keys = self.settings.dedicated_issuer
        self.trust.own_name = self.settings.name
        self.certificate = self.directory.certificate()
        self.name = names.client_id_of(self.certificate)
        if self.name != self.settings.name:
            raise CertificateError(
                f"{path / files.SETTINGS} names {self.settings.name!r}, but the certificate "
                f"{path / files.CERTIFICATE} is for {self.name!r}: put the right one in place"
            )
        self.signer = self._signer(self.certificate, secret, token)
        on_token = self.settings.custody == files.PKCS11
        self.scheduled_keys: ScheduledKeys | None = None
        """The same object as `keys` if the identity has a rotation schedule, or else None."""
        if (rotation := self.settings.rotation) is not None:
            from ciphermq.identity import scheduled_keys

            self.scheduled_keys = scheduled_keys.ScheduledKeys(
                self.directory, secret, rotation, token
            )
        self.keys = self.scheduled_keys or SealingKeys(
            self.state / files.SEALING,
            secret,
            token=token,
            on_token=on_token,
            mounted=partial(self.directory.mounted_files, files.SEALING),
        )
        mounted_groups = partial(self.directory.mounted_files, files.GROUPS)
        self.groups = GroupFiles(self.state / files.GROUPS, self.name, mounted_groups)
        """The records of the groups that this identity owns."""
        self.v1 = load_v1_reader(path, self.settings.one_x, self.keyring)
        """The reader for messages of CipherMQ 1.x, or None if the identity doesn't accept them."""
        self.told = False
        """Whether the `warnings` have already been shown to the user."""
        self.key_commands: dict[str, str] = {}
        """The command that supplied the identity's passphrase, if any, keyed by the name of the
        environment variable that holds the command.
        """
        self._secret = secret
        self._token = token
        self._outdated: tuple[tuple[bytes, ...], set[bytes]] | None = None
        """The CA certificates and CRLs that were on disk when a newer CRL could not be stored.
        `refresh` uses them to tell those outdated files from new ones. While they are set, TLS gets
        the CRLs in use instead of the files. Storing a CRL resets this to None.
        """

    @classmethod
    @holds_secrets
    def load(
        cls, path: Path | str, passphrase: str | None = None, *, pin: Pin | None = None
    ) -> Identity:
        """Open the identity in a directory. With a passphrase, this takes about half a second.

        Args:
            path: The identity's directory.
            passphrase: Its passphrase, if its keys are encrypted.
            pin: The PIN of its hardware token. The default comes from the source that
                `identity.toml` names. This call uses the token only if it is needed to decrypt the
                key files.

        Returns:
            The identity.

        Raises:
            IdentityNotFound: There is no identity in `path`.
            PassphraseError: The passphrase is wrong or missing.
            IdentityError: A file or the token is unusable.
            ConfigError: `identity.toml` has an invalid value.
            TokenAway: The token that opens the key files is unavailable.
        """
        path = Path(path)
        settings = IdentitySettings.read(path)
        token = None
        if settings.token is not None:
            from ciphermq.identity import tokens

            token = tokens.open_token(path, settings.token, pin)
        return IdentityDirectory(path).between_swaps(
            lambda: cls(path, read_secret(path, passphrase, token), token)
        )

    @holds_secrets
    def _signer(
        self, certificate: x509.Certificate, secret: bytes | None, token: Token | None
    ) -> Signer:
        chain = (certificate.public_bytes(Encoding.DER),)
        held = self.settings.token
        if token is None or held is None or held.signing_id is None:
            return FileSigner(keyfile.read_key(self.path / files.KEY, secret), chain)
        from ciphermq.crypto.keystore.pkcs11.signer import TokenSigner

        return TokenSigner(token, held.signing_id, chain)

    @property
    def url(self) -> str:
        """The broker's URL in `identity.toml`."""
        return self.settings.url

    @property
    def server_name(self) -> str | None:
        """The name that the broker's certificate must have, or None for the host in `url`."""
        return self.settings.server_name or None

    @property
    def suite(self) -> Suite:
        """The cipher suite of the decryption keys that this identity makes from now on."""
        return Suite.P256 if fips.active() else Suite[self.settings.suite]

    @property
    def keyring(self) -> Keyring:
        """The current and former sealing keys: the private keys that decrypt received messages."""
        return self.keys.keyring

    @property
    def current_key(self) -> Opener:
        """The sealing key whose public half others should encrypt their messages to."""
        return self.keys.current

    @cached_property
    def ca_ders(self) -> tuple[bytes, ...]:
        """The certificates of the trusted CAs, in DER."""
        return files.read_ca_certificates(self.path)

    @property
    def crl_ders(self) -> tuple[bytes, ...]:
        """The CRLs on disk, one for each CA, in DER."""
        return self.directory.crls()

    @cached_property
    def verifier(self) -> ChainVerifier:
        """The verifier that checks certificates against this identity's CAs and newest CRLs.

        Raises:
            RevocationListStale: A CRL on disk is older than one seen before.
        """
        self.directory.copy_mounted_crls()
        self.directory.store_due_crls()
        return self._new_verifier(self.ca_ders)

    def _new_verifier(self, authorities: tuple[bytes, ...]) -> ChainVerifier:
        verifier = ChainVerifier(authorities, dedicated=self.settings.dedicated_issuer)
        for der in (stored := self.crl_ders):
            self.trust.note_crl(verifier.use_crl(der))
        self._merge_set_aside(verifier, (authorities, set(stored)))
        return verifier

    def _merge_set_aside(
        self, verifier: ChainVerifier, on_disk: tuple[tuple[bytes, ...], set[bytes]]
    ) -> bool:
        """Give `verifier` the stored but unused CRLs, such as those dated in the future.

        Return whether the verifier's CRLs have changed.
        """
        changed = verifier.merge(self.directory.set_aside_crls(), clock.now_ms())
        if changed and {crl.der for crl in verifier.revocation_lists} != on_disk[1]:
            # A stored CRL that was unused has now come into use, but the file of current CRLs could
            # not be updated. Remember what is on disk, so that `refresh` doesn't mistake the
            # outdated file for a new one.
            self._outdated = on_disk
        return changed

    def _trust_on_disk(self) -> tuple[tuple[bytes, ...], set[bytes]]:
        """Return the CA certificates and the CRLs that are stored on disk."""
        return files.read_ca_certificates(self.path), set(self.crl_ders)

    def refresh(self) -> bool:
        """Reload the certificate, its key, the CAs and the CRLs, if they have changed on disk.

        If the identity is a read-only mount, its decryption keys are reloaded too. If a file can't
        be loaded, its previous content stays in use. A connected client calls this method by
        itself.

        Returns:
            Whether anything had changed.

        Raises:
            IdentityError: A file is unusable, or the certificate is another client's.
            RevocationListStale: A CRL on disk is older than one seen before.
        """
        return self.directory.between_swaps(self._refresh)

    def _refresh(self) -> bool:
        certificate = self.directory.certificate()
        renewed = certificate != self.certificate
        if renewed:
            if names.client_id_of(certificate) != self.name:
                raise CertificateError(
                    f"the certificate {self.path / files.CERTIFICATE} is not for {self.name!r}"
                )
            # When an identity gets a new certificate key, it also gets a new decryption key,
            # because a thief may have the old one. So we reload those keys too.
            self.keys.reload()
            self.signer = self._signer(certificate, self._secret, self._token)
            self.certificate = certificate
        elif self.directory.mounted:
            before = self.current_key
            self.keys.reload()
            renewed = self.current_key is not before
        self.directory.copy_mounted_crls()
        self.directory.store_due_crls()
        lists = {crl.der for crl in self.verifier.revocation_lists}
        if (on_disk := self._trust_on_disk()) not in ((self.ca_ders, lists), self._outdated):
            # Read again under the lock, which is also held while a CRL is being installed.
            with self.directory.locked_for_reading():
                authorities, _ = on_disk = self._trust_on_disk()
                verifier = self._new_verifier(authorities)
                # Some of the CRLs in use may never have been stored, so we carry them over.
                verifier.merge((), clock.now_ms(), used=self.verifier.revocation_lists)
                self.verifier = verifier
                self.ca_ders = authorities
                # The disk may have caught up with the CRLs in use. We don't clear `_outdated` then,
                # because another thread may be about to install a CRL that it can't store.
                in_use = authorities, {crl.der for crl in verifier.revocation_lists}
                if self._outdated and on_disk == in_use:
                    self._outdated = on_disk
            renewed = True
        return self._merge_set_aside(self.verifier, on_disk) or renewed

    def check(self, now_ms: int) -> int:
        """Check that this identity's certificate is valid.

        An outdated CRL is not an error here. The receiver decides how to handle it.

        Args:
            now_ms: The current time, in milliseconds since 1970.

        Returns:
            The time until which the certificate needs no new check, in milliseconds since 1970,
            unless the certificate or a CRL is replaced earlier.

        Raises:
            CertificateError: The certificate is expired, revoked or not trusted. The message says
                what to do.
            ClockWrong: `now_ms` is before the certificate was issued.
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
                    "wrong: set it. If it is right, run "
                    f"`ciphermq identity renew {shell_words(self.name)}` where the CA is"
                ) from error
            raise CertificateError(
                f"{error}, by this machine's clock. If the clock is right, {self._renewal}"
            ) from error
        except UntrustedSender as error:
            raise CertificateError(f"{error}: {self._renewal}") from error
        except RevocationListStale:
            pass
        # The check above tolerates some clock skew, but TLS tolerates none. So we check the TLS
        # certificate's expiry again, exactly.
        end_ms = dates.to_ms(self._tls_certificate.not_valid_after_utc)
        if now_ms > end_ms:
            raise CertificateError(
                f"{self._title} expired on {dates.to_text(end_ms)}: {self._renewal}"
            )
        signer_end_ms = dates.to_ms(self.certificate.not_valid_after_utc)
        return max(now_ms, min(end_ms, signer_end_ms, self.verifier.next_date_ms(now_ms)))

    def check_token(self) -> None:
        """Log in to the hardware token, if there is one, and check that it has the current keys.

        Raises:
            TokenError: The token refuses the PIN, or lacks a key.
            TokenAway: The token is unavailable.
        """
        if self._token is None:
            return
        from ciphermq.crypto.keystore.pkcs11.opener import TokenOpener

        key_ids = []
        if isinstance(self.current_key, TokenOpener):
            key_ids.append(self.current_key.object_id)
        if (held := self.settings.token) is not None and held.signing_id is not None:
            key_ids.append(held.signing_id)
        if key_ids:
            # The token's session caches the keys that it has found, so the key checks below would
            # not notice that the token was removed.
            self._token.check_present()
        for key_id in key_ids:
            self._token.check_private(key_id)

    def warnings(self, now_ms: int) -> list[str]:
        """Describe what has expired or expires soon.

        Args:
            now_ms: The current time, in milliseconds since 1970.

        Returns:
            A sentence for each such certificate or CRL.
        """
        return self.directory.warnings(now_ms, needs_crl=not self.settings.dedicated_issuer)

    def tls_files(self) -> tls.OwnFiles:
        """Locate the certificate and the key that this identity presents in TLS.

        Returns:
            The two files and the key's password, with which a context can load a renewal.
        """
        certificate, key = files.CERTIFICATE, files.KEY
        if self.settings.signs_on_token:
            certificate, key = files.TLS_CERTIFICATE, files.TLS_KEY
        return tls.OwnFiles(
            partial(self.directory.certificate_file, certificate),
            self.path / key,
            self._secret.decode() if self._secret else None,
        )

    @holds_secrets
    def ssl_context(
        self, *, protocols: Iterable[str] = (tls.ALPN,), tls_1_2: bool = False
    ) -> ssl.SSLContext:
        """Make a TLS client context that presents this identity and verifies the server.

        Args:
            protocols: The ALPN names to offer. With no names, the client connects as CipherMQ 1.x
                clients do.
            tls_1_2: Allow TLS 1.2 besides TLS 1.3.

        Returns:
            A new context.

        Raises:
            IdentityError: A file is unusable.
        """
        own = self.tls_files()
        offered = tuple(protocols)

        def make() -> ssl.SSLContext:
            # If the disk is full, the stored CRL can be older than the one in use, and may expire.
            # So TLS gets the CRLs in use whenever they may differ from the stored ones.
            crls = self.verifier.revocation_lists
            is_joined = any(crl.set_aside for crl in crls)
            unstored = [crl.der for crl in crls] if self._outdated or is_joined else None
            with self.directory.crl_file(unstored) as revocations:
                context = tls.client_context(
                    certificate=own.certificate(),
                    key=own.key,
                    authority=self.path / files.CA_CERTIFICATES,
                    revocations=None if self._has_no_crl else revocations,
                    passphrase=own.password,
                    protocols=offered,
                    tls_1_2=tls_1_2,
                )
            if is_joined:
                revoked_peers.refuse_revoked(context, lambda _: crls)
            return context

        return self.directory.between_swaps(make)

    def key_record(self, now_ms: int) -> bytes:
        """Return the key record (this client's signed public key) to register with the broker.

        The previous record is reused while it is valid and up to date. Otherwise a new record is
        signed.

        Args:
            now_ms: The current time, in milliseconds since 1970.

        Returns:
            The signed key record.
        """
        self._check_seed()
        try:
            return self.keys.record(self.signer, self.name, now_ms, self._record_end(now_ms))
        except IdentityError as error:
            last = self.keys.last_record() if self.directory.mounted else None
            if last is None or not self._is_still_valid(last, now_ms):
                raise
            _log.error("the key record can't be renewed: the last one stays", error=str(error))
            return last

    def _check_seed(self) -> None:
        """Raise `IdentityError` if a read-only identity has a new certificate key but its old seed.

        The seed is the secret from which scheduled decryption keys are derived, and a thief of the
        old certificate key may have it too. It is in the state directory, so updating the mount
        doesn't replace it. With the setting `dedicated_issuer` there is no check, because the
        certificate key then changes at each renewal.
        """
        keys = self.scheduled_keys
        if keys is not None and self.directory.mounted and not self.settings.dedicated_issuer:
            keys.check_new_seed(self.certificate)

    def _is_still_valid(self, record: bytes, now_ms: int) -> bool:
        """Return whether `record` is valid, and names our current sealing and certificate keys."""
        try:
            verified = key_records.verify(
                record, expected_client=self.name, verifier=self.verifier, now_ms=now_ms
            )
        except KeyRecordError:
            return False
        own = self.current_key.key_id, self._key_sha256
        return (verified.key_id, verified.certificate_key_sha256) == own

    def make_key_record(self, now_ms: int, *, after: int = 0) -> bytes:
        """Sign a new record of the current key, valid for a year or until the certificate expires.

        If the identity rotates its keys on a schedule, the record expires at the latest
        `offline_days` after the end of the key's period.

        Args:
            now_ms: The current time, in milliseconds since 1970.
            after: The new record's version will be higher than this number, and than all of this
                identity's earlier versions.

        Returns:
            The signed key record.
        """
        self._check_seed()
        end_ms = self._record_end(now_ms)
        return self.keys.new_record(self.signer, self.name, now_ms, end_ms, after=after)

    def rotate_key(self, now_ms: int) -> bytes:
        """Make a new sealing (decryption) key. Unlike `Client.rotate_key`, don't register it.

        The former key is kept, since batches that were sealed to it may still arrive. With a
        rotation schedule, keys are derived from a secret seed. This call then makes a new seed,
        which other copies of the identity lack.

        Args:
            now_ms: The current time, in milliseconds since 1970.

        Returns:
            The signed key record of the new key.

        Raises:
            UsageError: The identity comes from $CIPHERMQ_IDENTITY_SECRET, and would lose the key.
        """
        variable.refuse_change(self.path, "a new key")
        self.keys.rotate(self.suite)
        return self.make_key_record(now_ms)

    def accept(self, record: bytes, client: str, now_ms: int) -> VerifiedRecord:
        """Verify a client's key record, and remember its version and certificate key.

        The first certificate key that this identity sees for a client is trusted (trust on first
        use).

        Args:
            record: The signed key record.
            client: The client that it must belong to.
            now_ms: The current time, in milliseconds since 1970.

        Returns:
            The verified record.

        Raises:
            KeyRecordError: The record is malformed, forged, another client's, expired, revoked or
                rolled back, or its certificate key has changed.
        """
        self._trust_itself(client, now_ms)
        return self.trust.accept(
            record, expected_client=client, verifier=self.verifier, now_ms=now_ms
        )

    def accept_group(
        self, record: bytes, group: str, now_ms: int, *, ended: bool = False
    ) -> VerifiedGroup:
        """Verify a group's record, and remember its version and its owner's certificate key.

        Args:
            record: The signed group record.
            group: The group that it must belong to.
            now_ms: The current time, in milliseconds since 1970.
            ended: Also accept an expired record.

        Returns:
            The verified record.

        Raises:
            UsageError: `group` is not a group's name.
            KeyRecordError: The record is malformed, forged, another group's, expired, revoked or
                rolled back, or its owner's certificate key has changed.
        """
        self._trust_itself(ids.check_group(group), now_ms)
        return self.trust.accept_group(
            record, expected_group=group, verifier=self.verifier, now_ms=now_ms, ended=ended
        )

    def _trust_itself(self, client: str, now_ms: int) -> None:
        """If `client` is this identity, trust its present certificate key, which may be new.

        Otherwise the identity would refuse its own key record after its certificate key has
        changed. It needs that record when a batch names an unknown key, to tell whether the sender
        has invented the key or this identity has lost it.
        """
        known = self.trust.known(client) if client == self.name else None
        if known is not None and not self.trust.allows(known, self._key_sha256):
            self.trust.trust(client, self._key_sha256, now_ms)

    def install_crl(self, der: bytes) -> bool:
        """Use and store a newer CRL.

        A CRL that has expired or is dated in the future doesn't replace a valid CRL, but its
        revocations apply. If two CRLs have the same number, the revocations of both apply.

        Args:
            der: The CRL, in DER.

        Returns:
            False if that CRL was already stored and in use, otherwise True.

        Raises:
            RevocationListStale: The CRL is not signed by a trusted CA, or is older than a CRL seen
                before.
            OSError: The CRL can't be stored, but is used anyway.
            StoreError: The trust file can't be used. The CRL is used anyway.
        """
        verifier = self.verifier
        crl = RevocationList(der, verifier.authorities)
        loaded = self.ca_ders, {each.der for each in verifier.revocation_lists}
        # Use the CRL before storing it. A revocation must take effect even if another process has
        # stored the CRL already, or the disk is full.
        newer = verifier.merge([crl], clock.now_ms())
        if der in self.crl_ders:
            return newer
        verifier.check_number(crl)
        merged = verifier.crl_of(crl.issuer)
        if not newer and der != merged.der:
            aside = (each.der for each in self.directory.set_aside_crls())
            if der not in merged.ders or der in aside:
                return False
        if newer:
            # If storing fails, `refresh` must ignore the files that we had loaded. Other files may
            # just have reached the disk, with a still newer CRL, so `refresh` must load those.
            self._outdated = self._outdated or loaded
        with self.directory.locked():
            # `refresh` may have replaced the verifier meanwhile, so we merge the CRL again.
            self.verifier.merge((), clock.now_ms(), used=[merged])
            stored = store_crl(self.state, merged, self.trust)
        self._outdated = None
        return newer or stored

    @property
    def _key_sha256(self) -> bytes:
        public_key = self.certificate.public_key()
        assert isinstance(public_key, ec.EllipticCurvePublicKey)  # noqa: S101 - a signer has it
        return key_sha256(public_key)

    @property
    def _tls_certificate(self) -> x509.Certificate:
        if not self.settings.signs_on_token:
            return self.certificate
        return self.directory.certificate(files.TLS_CERTIFICATE)

    @property
    def _has_no_crl(self) -> bool:
        return self.settings.dedicated_issuer and not self.verifier.revocation_lists

    @property
    def _title(self) -> str:
        return f"the certificate of {self.name!r}"

    @property
    def _renewal(self) -> str:
        if self.settings.dedicated_issuer:
            return "see why its issuer has not renewed the files"
        if variable.is_unpacked(self.path):
            return (
                f"the broker has no newer one for {variable.SECRET_VARIABLE}. Run `ciphermq ca "
                "renew` on the CA's machine, as its timer does every hour: that suffices after the "
                "broker has lost data, and otherwise says why the CA refuses"
            )
        if self.verifier.renews:
            return (
                "run `ciphermq ca renew --recover` on the CA's machine, or `ciphermq identity "
                f"renew {shell_words(self.name)}` if it is not enrolled or its grace period is over"
            )
        return (
            f"renew it with `ciphermq identity renew {shell_words(self.name)}` on the CA's "
            "machine, or have it signed again with `ciphermq identity request`"
        )

    def _record_end(self, now_ms: int) -> int:
        """Return when a new key record expires: not later than the certificate that signs it."""
        end_ms = dates.to_ms(self.certificate.not_valid_after_utc)
        return max(now_ms + 1, min(now_ms + KEY_RECORD_LIFETIME * 1000, end_ms))
