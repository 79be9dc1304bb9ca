"""Seals and opens messages of CipherMQ 1.x.

Each message has a fresh 32-byte session key and a 12-byte nonce. The session key is sealed to the
receiver's X25519 key (`ciphermq.v1.keys`), and encrypts the text without associated data. The tag
is at the end of the ciphertext or in a JSON field of its own. Everything is in base64.

Such a message does not prove its sender, and is not bound to its id, receiver, queue or time.
`ciphermq.v1.signing` adds that. Anyone who gets the receiver's key later can decrypt both kinds.
"""

from __future__ import annotations

import base64
import binascii
import hmac
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305

from ciphermq.errors import BodyRefused, MalformedBatch, NotForThisReceiver
from ciphermq.protocol import v1_format
from ciphermq.protocol.suites import SESSION_KEY_SIZE, TAG_SIZE
from ciphermq.protocol.v1_format import PayloadCipher
from ciphermq.v1 import keys as custody
from ciphermq.v1 import message as model
from ciphermq.v1.keys import V1Key
from ciphermq.v1.message import Dialect, V1Message

NONCE_SIZE: Final = 12
_CIPHERS: Final[Mapping[PayloadCipher, type[ChaCha20Poly1305 | AESGCM]]] = {
    PayloadCipher.CHACHA20_POLY1305: ChaCha20Poly1305,
    PayloadCipher.AES_256_GCM: AESGCM,
}


def seal_message(
    text: bytes,
    *,
    message_id: str,
    receiver: str,
    public_key: bytes,
    dialect: Dialect,
    sent_time: str | None = None,
    others: Mapping[str, Any] | None = None,
) -> bytes:
    """Seal `text` for `receiver`, and return the message's JSON.

    Sealing again would give different bytes, so keep the result for retries.

    The caller must have verified whose `public_key` it is. Raises `KeyRecordMalformed` when that
    key can't be used, `UsageError` for an invalid id or too long a text.
    """
    session_key = secrets.token_bytes(SESSION_KEY_SIZE)
    # Two copies of a virtual machine can draw the same random bytes, so the nonce covers the text.
    nonce = hmac.digest(secrets.token_bytes(32), text, "sha256")[:NONCE_SIZE]
    return assemble(
        text,
        session_key,
        nonce,
        custody.seal(dialect.seal, public_key, session_key),
        message_id=message_id,
        receiver=receiver,
        dialect=dialect,
        sent_time=sent_time,
        others={**empty_tag(dialect), **(others or {})},
    )


def empty_tag(dialect: Dialect) -> dict[str, str]:
    """Return the further members of a message whose tag is at the end of its ciphertext."""
    # A 1.4.0 receiver requires the field "tag" and appends it to the ciphertext. Later receivers
    # ignore that field. So an empty tag works for both.
    return {} if dialect.separate_tag else {"tag": ""}


def assemble(
    text: bytes,
    session_key: bytes,
    nonce: bytes,
    sealed_key: bytes,
    *,
    message_id: str,
    receiver: str,
    dialect: Dialect,
    sent_time: str | None = None,
    others: Mapping[str, Any] | None = None,
) -> bytes:
    """Encrypt `text` and build the message, from the given keys and nonce.

    This step has no randomness, so that test vectors can check every byte. Only those tests,
    `seal_message` and `SendingSession` may call it.
    """
    ciphertext = _CIPHERS[dialect.cipher](session_key).encrypt(nonce, text, None)
    tag = None
    if dialect.separate_tag:
        ciphertext, tag = ciphertext[:-TAG_SIZE], _base64(ciphertext[-TAG_SIZE:])
    return model.build(
        message_id=message_id,
        receiver=receiver,
        enc_session_key=_base64(sealed_key),
        nonce=_base64(nonce),
        ciphertext=_base64(ciphertext),
        tag=tag,
        sent_time=sent_time,
        others=others,
    )


def open_message(
    message: V1Message,
    *,
    receiver: str,
    key: V1Key,
    dialect: Dialect,
    ciphers: Sequence[PayloadCipher] = (),
) -> bytes:
    """Decrypt a message for the client `receiver`, and return its text. The sender is not verified.

    `ciphers` are tried in place of the dialect's. Each fault raises its own kind of `BatchError`.
    """
    # 1. The message is for this receiver: the server may have put it into the wrong queue.
    if message.receiver != receiver:
        raise NotForThisReceiver(
            f"the message {message.message_id!r} is for {v1_format.shortened(message.receiver)!r}; "
            f"this is {receiver!r}"
        )
    # 2. The message's fields are valid base64, and the nonce has the right size.
    sealed_key = _bytes(message.enc_session_key, "enc_session_key")
    nonce = _bytes(message.nonce, "nonce", NONCE_SIZE)
    # 3. The session key opens with the private key, as sealed by the configured version.
    session_key = key.unseal(dialect.seal, sealed_key)
    # 4. The text opens with the session key.
    return decrypt(message, session_key, nonce, ciphers or (dialect.cipher,))


def decrypt(
    message: V1Message, session_key: bytes, nonce: bytes, ciphers: Sequence[PayloadCipher]
) -> bytes:
    """Return the text that one of `ciphers` yields. Raises `BodyRefused` or `MalformedBatch`."""
    ciphertext = _bytes(message.ciphertext, "ciphertext")
    if message.tag is not None:
        ciphertext += _bytes(message.tag, "tag", TAG_SIZE)
    for cipher in ciphers:
        with suppress(InvalidTag):  # both ciphers also reject a text that is shorter than a tag
            return _CIPHERS[cipher](session_key).decrypt(nonce, ciphertext, None)
    raise BodyRefused(
        f"the text of the message {message.message_id!r} can't be decrypted with its session key"
    )


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _bytes(text: str, member: str, size: int | None = None) -> bytes:
    try:
        data = base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError) as error:
        raise MalformedBatch(f"the message's {member!r} is not base64: {error}") from error
    if size is not None and len(data) != size:
        raise MalformedBatch(f"the message's {member!r} has {len(data)} bytes, not {size}")
    return data
