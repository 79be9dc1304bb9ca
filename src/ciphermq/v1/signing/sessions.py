"""Seals and opens the messages of a signed session.

A signature for each message would take longer than everything else that a sender does. So a sender
signs a session key, and uses it for many messages to one receiver. Each message has the session's
record as its member ``signature``, and is otherwise a message of 1.x. Only the sender and the
receiver know the session key, so the cipher's tag proves the text.

Receivers of 1.x allow no associated data, so the nonce binds the record and the message's id::

    nonce = the first 12 bytes of SHA-256(SHA-256(body) | message_id)

One id must therefore never name two texts. `ciphermq.v1.signing.text_ids` ensures that.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Final, Self

from ciphermq._common import clock
from ciphermq._common.local_variables import holds_secrets
from ciphermq.crypto.keystore.interface import Signer
from ciphermq.protocol.signedrecord import SignedRecord
from ciphermq.protocol.suites import SESSION_KEY_SIZE
from ciphermq.protocol.v1_format import PayloadCipher, SessionSeal
from ciphermq.v1 import keys, seal
from ciphermq.v1.message import SIGNATURE, Dialect, V1Message
from ciphermq.v1.signing import records
from ciphermq.v1.signing.records import SessionBody

_MAX_MESSAGES: Final = 5000
_MAX_AGE_MS: Final = 60_000
"""How long a session takes new messages. A receiver judges a message's age by its session's."""


class SendingSession:
    """Seals messages for one receiver and one route with one signed session key."""

    @holds_secrets
    def __init__(
        self,
        signer: Signer,
        dialect: Dialect,
        public_key: bytes,
        session_key: bytes,
        body: SessionBody,
    ) -> None:
        """Sign `body`, which has `session_key` sealed. Only `begin` and test vectors call this."""
        self._signer = signer
        self._dialect = dialect
        self._public_key = public_key
        self._key = session_key
        self._body = body
        self._record = records.sign(records.SESSION, body, signer)
        self._binding = sha256(records.encode_body(body)).digest()
        self._count = 0

    @classmethod
    @holds_secrets
    def begin(
        cls,
        signer: Signer,
        dialect: Dialect,
        public_key: bytes,
        *,
        sender: str,
        receiver: str,
        route: tuple[str, str],
    ) -> Self:
        """Begin a session with a random key. `route` is an exchange and a routing key.

        The caller must have verified that `public_key` is the receiver's.
        """
        key = secrets.token_bytes(SESSION_KEY_SIZE)
        sealed_key = keys.seal(dialect.seal, public_key, key)
        body = SessionBody(sender, receiver, *route, clock.now_ms(), sealed_key)
        return cls(signer, dialect, public_key, key, body)

    def serves(self, signer: Signer, public_key: bytes) -> bool:
        """Return whether this session takes another message from `signer` for `public_key`."""
        return (
            signer is self._signer
            and public_key == self._public_key
            and self._count < _MAX_MESSAGES
            and abs(clock.now_ms() - self._body.signed_ms) < _MAX_AGE_MS
        )

    def seal(
        self,
        text: bytes,
        message_id: str,
        sent_time: str | None = None,
        others: Mapping[str, str] | None = None,
    ) -> bytes:
        """Return a message's JSON, with `others` as further members. The id must cover `text`."""
        self._count += 1
        return seal.assemble(
            text,
            self._key,
            _nonce(self._binding, message_id),
            self._body.sealed_key,
            message_id=message_id,
            receiver=self._body.receiver,
            dialect=self._dialect,
            sent_time=sent_time,
            others={**seal.empty_tag(self._dialect), SIGNATURE: self._record, **(others or {})},
        )


class ReceivingSession:
    """Opens the messages of a session whose record the caller has verified."""

    def __init__(
        self, signed: SignedRecord[SessionBody], key: keys.V1Key, how: SessionSeal
    ) -> None:
        """Raises `WrapRefused` if the session key was not sealed to `key` by the method `how`."""
        self.signed = signed
        self._binding = sha256(signed.body).digest()
        self._key = key.unseal(how, signed.record.sealed_key)

    def open(self, message: V1Message, message_id: str, ciphers: Sequence[PayloadCipher]) -> bytes:
        """Return the text, if the sender has sealed it with `message_id`. Raises `BatchError`."""
        return seal.decrypt(message, self._key, _nonce(self._binding, message_id), ciphers)


def _nonce(binding: bytes, message_id: str) -> bytes:
    return sha256(binding + message_id.encode()).digest()[: seal.NONCE_SIZE]
