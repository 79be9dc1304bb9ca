"""The data keys of an encrypted Outbox: the one that a process adds with, and those that a relay
has opened. `ciphermq.crypto.sealing.rows` has the format."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq._common.threads import in_thread
from ciphermq.client.identity.identity import Identity
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.crypto.sealing.rows import RowKey
from ciphermq.errors import (
    BadSignature,
    BatchError,
    CipherMQError,
    IdentityError,
    KeyMissing,
    MalformedBatch,
    RowForged,
    SenderMismatch,
    SenderRevoked,
)
from ciphermq.protocol.envelope import read_header

DATA_KEY_LIFETIME: Final = 3600.0  # limit
"""How long a process encrypts an Outbox's rows under one data key. A new one costs a signature."""

IDENTITY_RECHECK: Final = 60.0  # limit
"""How often a process that adds to an encrypted Outbox looks for a renewed certificate and a new
sealing key."""

_MOST_OPENED: Final = 4096

_log = get_logger("client")


class AddingKey:
    """The data key that new rows are encrypted under. Threads that race make a key each, which
    does no harm."""

    def __init__(self, identity: Identity | Callable[[], Identity]) -> None:
        """A function that opens the identity is called when the first key is needed."""
        self._identity = identity
        self._key: RowKey | None = None
        self._made_ms = self._checked_ms = 0

    @property
    def identity(self) -> Identity:
        """The identity. Opening it takes half a second with a passphrase."""
        if not isinstance(self._identity, Identity):
            self._identity = self._identity()
        return self._identity

    def ready(self) -> RowKey | None:
        """The key, if that takes neither a file nor a token."""
        key, identity = self._key, self._identity
        if key is None or not isinstance(identity, Identity):
            return None
        checked = 0 <= now_ms() - self._checked_ms < IDENTITY_RECHECK * 1000
        return key if checked and key.is_of(identity.signer, identity.current_key) else None

    def get(self) -> RowKey:
        """The key. Raises `CertificateError` if a relay would refuse what this identity signs."""
        if (key := self.ready()) is not None:
            return key
        identity, key, now = self.identity, self._key, now_ms()
        try:
            identity.refresh()
            identity.keys.reload()
        except (CipherMQError, OSError) as error:
            _log.warning("the identity's files can't be read again", reason=str(error))
        identity.check(now)
        if (
            key is None
            or not key.is_of(identity.signer, identity.current_key)
            or not 0 <= now - self._made_ms < DATA_KEY_LIFETIME * 1000
        ):
            key = self._key = RowKey.make(identity.name, identity.signer, identity.current_key, now)
            self._made_ms = now
        self._checked_ms = now
        return key

    async def get_async(self) -> RowKey:
        """Do what `get` does, without blocking the event loop."""
        if (key := self.ready()) is not None:
            return key
        return await in_thread(self.get)


class OpenedKeys:
    """The data keys that a relay has verified, by id. Used in one thread, which may block."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self._keys: dict[bytes, RowKey] = {}
        self._crls: tuple[RevocationList, ...] = ()
        self.own = AddingKey(identity)
        """The key under which the relay encrypts rows again."""

    def known(self, key_id: bytes) -> RowKey | None:
        """The key, if it was verified with the present CRLs."""
        crls = self._identity.verifier.revocation_lists
        if crls is not self._crls or len(self._keys) > _MOST_OPENED:
            self._keys, self._crls = {}, crls
        return self._keys.get(key_id)

    def is_outdated(self, key: RowKey) -> bool:
        """Whether it depends on a former certificate or sealing key."""
        return not key.is_of(self._identity.signer, self._identity.current_key)

    def open(self, key_id: bytes, sealed: bytes) -> RowKey:
        """Verify and open a key.

        Raises `RowForged` or `SenderRevoked` if no machine will ever accept it. Any other error may
        be this machine's fault, and must not cost the rows.
        """
        identity = self._identity
        try:
            try:
                key = self._open(sealed)
            except KeyMissing:
                identity.keys.reload()  # another process of this identity may have made a new one
                key = self._open(sealed)
        except SenderRevoked:
            raise
        except BatchError as error:
            # The classes themselves: an unknown version or suite may be that of a newer release.
            if type(error) in (MalformedBatch, BadSignature, SenderMismatch):
                raise RowForged(f"the row's key was changed in the database: {error}") from None
            raise IdentityError(
                f"{identity.name!r} can't open rows of the outbox: {error}. Relay them with the "
                "identity that has added them"
            ) from error
        self._keys[key_id] = key
        return key

    def is_foreign(self, sealed: bytes) -> bool:
        """Whether a key names another client as its maker. That is not verified."""
        try:
            return read_header(sealed).sender != self._identity.name
        except BatchError:
            return False

    def _open(self, sealed: bytes) -> RowKey:
        identity = self._identity
        return RowKey.open(sealed, identity.name, identity.keyring, identity.verifier, now_ms())
