"""The trust file: which keys, record versions and CRL numbers an identity has seen.

Each identity has one JSON file, which its processes share under a lock. The file stores the first
certificate key (the *pin*) and the highest record version seen for each client and group, and the
highest CRL number of each CA. Without the file, a broker could serve an old key or a revoked
certificate after every restart of the client.

A missing file means a new identity. A damaged file is an error, because starting with an empty one
would trust whichever key is seen next for each client.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Final

import msgspec
from cryptography import x509

from ciphermq._common import disk, limits
from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.hints import shell_words
from ciphermq._common.presence import exists
from ciphermq.crypto import group_records, key_records
from ciphermq.crypto.group_records import VerifiedGroup
from ciphermq.crypto.key_records import VerifiedRecord
from ciphermq.crypto.pki import dates, names
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.pki.verify import ChainVerifier
from ciphermq.errors import CertificateKeyChanged, RevocationListStale, StoreError, StoreNotWritten
from ciphermq.protocol import grouprecord, ids, keyrecord

ANY_KEY: Final = "0" * 64
"""A placeholder for the digest of a client's trusted certificate key, if that key may change.

No key has this digest. So if the setting `dedicated_issuer`, which allows such changes, is turned
off, the identity refuses that client until a person confirms the client's key.
"""

_FORMAT: Final = 1
_Digest = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]


class KnownClient(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The trust file's entry for another client, or for a group."""

    pin: _Digest
    """The SHA-256 of the certificate key that is trusted for the client, in hexadecimal. For a
    group, this is the digest of its owner's key.
    """
    version: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The highest version seen among the records that were signed with the trusted key."""
    since_ms: int = 0
    by_hand: bool = False
    """Whether a person compared the fingerprint. Otherwise the key was trusted on first use."""
    offered: _Digest | None = None
    """Another certificate key that was offered later and refused, or None."""


class TrustContent(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """What a trust file holds."""

    format: int = _FORMAT
    clients: dict[str, KnownClient] = {}
    """The known clients and groups, by name. A group's name is never a valid client id."""
    revocation_lists: dict[_Digest, int] = {}
    """The highest CRL number seen of each CA, keyed by the SHA-256 of the CA's certificate."""
    one_x: dict[str, _Digest] = {}
    """The fingerprints of the CipherMQ 1.x keys that a person has confirmed, by client."""


class TrustFile:
    """The trust file at `path`, which remembers the keys and versions seen of other clients.

    Every call reads the file again, so processes see each other's changes.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.own_name = ""
        """The client id of the identity to which the file belongs."""
        self.follows_keys = False
        """Whether another client's new certificate key is trusted without a person's confirmation.
        Even then, a key that a person has confirmed can't be replaced that way, and the versions of
        the client's records must keep rising from one key to the next.
        """
        self._lock = path.with_name(f"{path.name}.lock")
        self._latest: dict[str, KnownClient] = {}
        """The file's clients and groups, as of the last time that this object held the lock."""
        self._latest_stamp: object = None
        """The file's `stamp` when `_latest` was read. `has_changed` compares with this value."""

    def known(self, client: str) -> KnownClient | None:
        """Return the entry of the client or group `client`, or None if it was never seen."""
        return self.read().clients.get(client)

    def allows(self, known: KnownClient, certificate_key_sha256: bytes) -> bool:
        """Return whether the client with the entry `known` may use this certificate key."""
        follows = self.follows_keys and not known.by_hand
        return follows or known.pin == certificate_key_sha256.hex()

    def is_superseded(self, name: str, certificate_key_sha256: bytes, version: int) -> bool:
        """Return whether a record of `name` with this key and `version` is known to be outdated.

        It is outdated if a higher version has been seen, or another certificate key is now trusted.

        Unlike the other methods, this doesn't read the file. So it misses what other processes have
        seen until `reload` is called.
        """
        seen = self._latest.get(name)
        return seen is not None and (
            seen.version > version or not self.allows(seen, certificate_key_sha256)
        )

    def has_changed(self) -> bool:
        """Return whether another process has written the file since this object held the lock."""
        return self.stamp() not in (None, self._latest_stamp)

    def reload(self) -> None:
        """Read the file again for `is_superseded`. This may wait for the lock."""
        self._change(lambda _content: None)

    def stamp(self) -> object:
        """Return a value that changes whenever the file does, or None if there is no file."""
        try:
            found = self.path.stat()
        except OSError:
            return None
        return found.st_ino, found.st_mtime_ns, found.st_size

    def clients(self) -> dict[str, KnownClient]:
        """Return all clients ever seen, by name."""
        found = self.read().clients.items()
        return dict(sorted(each for each in found if ids.is_client_id(each[0])))

    def accept(
        self, record: bytes, *, expected_client: str, verifier: ChainVerifier, now_ms: int
    ) -> VerifiedRecord:
        """Verify a key record against what is remembered, and remember what is new in it.

        Raises as `key_records.verify` does. A client's first certificate key is trusted. Any other
        key is refused until it is passed to `trust`.
        """
        verified = key_records.verify(
            record, expected_client=expected_client, verifier=verifier, now_ms=now_ms
        )
        with self._advising(verified.client, keyrecord.parse(record).chain[0]):
            return self._change(
                lambda content: _learn(content, verified, now_ms, self.follows_keys)
            )

    def accept_group(
        self,
        record: bytes,
        *,
        expected_group: str,
        verifier: ChainVerifier,
        now_ms: int,
        ended: bool = False,
    ) -> VerifiedGroup:
        """Verify a group's record against the trust file, and store what is new in it.

        Raises as `group_records.verify` does, which also explains `ended`. Raises
        `KeyRecordRolledBack` if a higher version was seen before, and `CertificateKeyChanged` if
        the owner signed the record with another certificate key than the trusted one.
        """
        verified = group_records.verify(
            record, expected_group=expected_group, verifier=verifier, now_ms=now_ms, ended=ended
        )
        with self._advising(verified.owner, grouprecord.parse(record).chain[0]):
            return self._change(
                lambda content: _learn_group(content, verified, now_ms, self.follows_keys)
            )

    @contextmanager
    def _advising(self, client: str, offered: bytes) -> Iterator[None]:
        """Keep a `CertificateKeyChanged` from advising to trust a key that may be a replaced one.

        `offered` is the certificate of the broker's record. A broker can have a record of a
        replaced key after a restore.
        """
        try:
            yield
        except CertificateKeyChanged:
            if client == self.own_name:
                raise CertificateKeyChanged(
                    f"the broker's record was signed by another copy of {client!r}, which has "
                    "another certificate key: nothing was sealed. The copy with the later key must "
                    "keep running, and the other copy must be stopped or get the current identity"
                ) from None
            known = self._latest[client]
            if known.pin != ANY_KEY and _issued_before(names.load(offered), known.since_ms):
                raise _earlier_key_error(client, known) from None
            raise

    def trust(self, client: str, certificate_key_sha256: bytes, now_ms: int) -> None:
        """Trust this certificate key for `client` from now on, because a person has confirmed it.

        The record versions that were seen under a previously trusted key are forgotten. The
        exception is a client that was allowed any key so far (see `follows_keys`): its versions
        rise across all of its keys, so they are kept.
        """
        pin = certificate_key_sha256.hex()

        def change(content: TrustContent) -> None:
            self._carry_versions(content, client, pin)
            before = content.clients.get(client)
            version = before.version if before is not None and before.pin == pin else 0
            content.clients[client] = KnownClient(pin, version, now_ms, by_hand=True)

        self._change(change)

    def _carry_versions(self, content: TrustContent, client: str, pin: str) -> bool:
        """Tie `client` to one certificate key, if its key was allowed to change so far.

        `pin` is the digest of that key. It is put into the entries of `client` and of its groups.
        Those entries keep the highest record versions seen so far, because a broker could otherwise
        serve an older record.

        Returns False, and changes nothing, if `client` is unknown or is already tied to one key.
        """
        before = content.clients.get(client)
        if before is None or not self.allows(before, bytes.fromhex(ANY_KEY)):
            return False
        for name, known in content.clients.items():
            if client in (name, ids.group_owner(name)):
                content.clients[name] = msgspec.structs.replace(known, pin=pin)
        return True

    def v1_pin(self, client: str) -> str | None:
        """Return the fingerprint of the client's 1.x key, if a person confirmed one."""
        return self.read().one_x.get(client)

    def v1_pins(self) -> dict[str, str]:
        """Return all confirmed fingerprints, by client."""
        return dict(sorted(self.read().one_x.items()))

    def trust_v1(self, client: str, fingerprint: bytes) -> None:
        """Trust only the 1.x key with this fingerprint for `client`, as a person has confirmed.

        A 1.x key is never trusted on first use.
        """

        def change(content: TrustContent) -> None:
            content.one_x[client] = fingerprint.hex()

        self._change(change)

    def forget_v1(self, client: str) -> bool:
        """Trust no 1.x key of `client` any more. Returns whether one was trusted."""
        return self._change(lambda content: content.one_x.pop(client, None)) is not None

    def lowest_crl_number(self, authority_sha256: bytes) -> int:
        """Return the lowest acceptable CRL number for this CA, which is the highest seen so far."""
        return self.read().revocation_lists.get(authority_sha256.hex(), 0)

    def note_crl(self, crl: RevocationList) -> None:
        """Remember the CRL's number. Raises `RevocationListStale` if a higher one was seen."""

        def change(content: TrustContent) -> None:
            _check_crl(content, crl)
            content.revocation_lists[crl.issuer_sha256.hex()] = crl.number

        self._change(change)

    def check_crl(self, crl: RevocationList) -> None:
        """Raise `RevocationListStale` if a higher number than the CRL's was seen."""
        _check_crl(self.read(), crl)

    def _change[T](self, change: Callable[[TrustContent], T]) -> T:
        """Apply `change` to the newest content, and write it if it differs.

        The changed content is written even when `change` raises. Raises `StoreError` if it can't
        be written.
        """
        with disk.writing(self.path, StoreNotWritten), disk.locked(self._lock):
            content = self.read()
            before = msgspec.json.encode(content)
            try:
                return change(content)
            finally:
                self._latest = content.clients
                if msgspec.json.encode(content) != before:
                    self._write(content)
                self._latest_stamp = self.stamp()

    def read(self) -> TrustContent:
        """Return all that is remembered. Raises `StoreError` if the file is damaged."""
        try:
            data = (
                disk.read_private(self.path, limit=limits.MAX_TRUST_FILE)
                if exists(self.path)
                else b"{}"
            )
            content = msgspec.json.decode(data, type=TrustContent)
        except UNDECODABLE as error:
            raise StoreError(
                f"the trust file {self.path} is damaged ({error}): restore it from a backup. "
                "Remove it only if this identity may trust the next key that it sees of each "
                "client"
            ) from error
        if content.format != _FORMAT:
            raise StoreError(
                f"the trust file {self.path} has format {content.format}, this program knows "
                f"{_FORMAT}: upgrade it"
            )
        return content

    def _write(self, content: TrustContent) -> None:
        text = json.dumps(msgspec.to_builtins(content), indent=1, sort_keys=True)
        disk.write_file(self.path, text.encode() + b"\n", replace=True)


def _check_crl(content: TrustContent, crl: RevocationList) -> None:
    highest = content.revocation_lists.get(crl.issuer_sha256.hex(), 0)
    if crl.number < highest:
        raise RevocationListStale(
            f"CRL {crl.number} is older than {highest}, which was seen "
            "before: get the newest crl.pem from the CA"
        )


def _issued_before(certificate: x509.Certificate, time_ms: int) -> bool:
    """Return whether the certificate existed at `time_ms`.

    The file has no certificates, so `current_key` can't compare an offered key with the trusted
    key. But a key that the trusted key has replaced was certified before that trust began.
    """
    # The CA dates a certificate back by the allowed clock skew, and rounds down to a second.
    return dates.to_ms(certificate.not_valid_before_utc) + (limits.CLOCK_SKEW + 1) * 1000 <= time_ms


def _earlier_key_error(client: str, known: KnownClient) -> CertificateKeyChanged:
    return CertificateKeyChanged(
        f"the broker offers another certificate key of {client!r} than the trusted one: nothing "
        "was sealed. The offered key was certified before this identity began to trust "
        f"{key_records.fingerprint(bytes.fromhex(known.pin))}, so it may be a replaced key. Stop "
        f"every outdated copy of {client!r}, and restart a current copy, which registers its key "
        f"again. Only if the trusted key is no longer current, ask {client!r} for the current "
        "fingerprint, not through the broker, and confirm that one: ciphermq keys trust "
        f"{shell_words(client)} --fingerprint FINGERPRINT"
    )


def _known(
    content: TrustContent, client: str, certificate_key_sha256: bytes, now_ms: int, follows: bool
) -> KnownClient:
    """Check the certificate key of `client` against the trusted one, and return its entry.

    The first key seen is trusted from then on. Raises `CertificateKeyChanged` for another key,
    unless `follows` allows the change.
    """
    key = certificate_key_sha256.hex()
    seen = content.clients.setdefault(client, KnownClient(key, 0, now_ms))
    if follows and not seen.by_hand:
        seen = content.clients[client] = msgspec.structs.replace(seen, pin=ANY_KEY, offered=None)
        return seen
    try:
        key_records.check_pin(client, certificate_key_sha256, bytes.fromhex(seen.pin))
    except CertificateKeyChanged:
        content.clients[client] = msgspec.structs.replace(seen, offered=key)
        raise
    return seen


def _learn(
    content: TrustContent, verified: VerifiedRecord, now_ms: int, follows: bool
) -> VerifiedRecord:
    seen = _known(content, verified.client, verified.certificate_key_sha256, now_ms, follows)
    key_records.check_version(verified, seen.version)
    if verified.version > seen.version:
        content.clients[verified.client] = msgspec.structs.replace(seen, version=verified.version)
    return verified


def _learn_group(
    content: TrustContent, verified: VerifiedGroup, now_ms: int, follows: bool
) -> VerifiedGroup:
    pin = _known(content, verified.owner, verified.certificate_key_sha256, now_ms, follows).pin
    seen = content.clients.get(verified.group)
    # The owner's certificate key may have changed. Versions that were seen under its former key are
    # ignored, as they are for a client's own records.
    highest = seen.version if seen is not None and pin in {seen.pin, ANY_KEY} else 0
    group_records.check_version(verified, highest)
    if verified.version > highest:
        content.clients[verified.group] = KnownClient(pin, verified.version, now_ms)
    return verified
