"""Opens messages of CipherMQ 1.x, for identities that accept them.

Such a message is not signed, nor bound to its id, queue or time, so anyone who may publish can
write any. An identity opens them only if its ``identity.toml`` says so, with a key for this purpose
only. They are delivered as unverified, without a sender.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from ciphermq._common.installed import needing
from ciphermq.client.identity.files import V1IdentitySettings
from ciphermq.crypto.keystore.interface import Opener
from ciphermq.errors import IdentityError, OnexNotEnabled
from ciphermq.protocol import body, v1_format
from ciphermq.protocol.body import Body, Messages
from ciphermq.protocol.envelope import MAX_TIME_MS, Buffer
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.v1 import message as v1

if TYPE_CHECKING:
    from ciphermq.v1.keys import V1Key

MESSAGE_ID = "message_id"
"""The header with a 1.x message's id."""


class V1Reader:
    """An identity's key for messages of 1.x, and their dialect."""

    def __init__(self, key: V1Key, settings: V1IdentitySettings) -> None:
        self.key = key
        self._dialect = settings.to_dialect()

    @classmethod
    def load(
        cls, directory: Path, settings: V1IdentitySettings | None, others: Iterable[Opener]
    ) -> V1Reader | None:
        """The reader of the identity in `directory`; None if 1.x is not enabled.

        `others` are the identity's other keys. Raises `IdentityError` when there is no key for 1.x,
        or when it is one of those.
        """
        if settings is None or not settings.enabled:
            return None
        with needing("an identity that takes messages of CipherMQ 1.x"):
            from ciphermq.v1.keys import PRIVATE_FILE, V1Key

        path = directory / settings.keys / PRIVATE_FILE
        if not path.exists():
            raise IdentityError(
                f"[one_x] is enabled, and its private key {path} is missing: make one with "
                f"`ciphermq keys make --out {path.parent}`"
            )
        key = V1Key.load(path)
        # Opening one kind of message must reveal nothing about the other. A hybrid public key
        # contains an X25519 key.
        if any(key.public_key in bytes(other.public_key) for other in others):
            raise IdentityError(
                f"{path} is also the key of sealed batches: make one only for 1.x with `ciphermq "
                "keys make`"
            )
        return cls(key, settings)

    def open(self, sealed: Buffer, receiver: str, published_ms: int) -> Messages:
        """The one message in `sealed`, for client `receiver`; a kind of `BatchError` when it is
        faulty. A header has its id. `published_ms` is used if it has no time."""
        from ciphermq.v1.seal import open_message

        message = v1.parse(sealed)
        text = open_message(message, receiver=receiver, key=self.key, dialect=self._dialect)
        sent_ms = _sent_ms(message.sent_time, published_ms)
        opened = OutgoingMessage(text, {MESSAGE_ID: message.message_id}, None, sent_ms)
        return body.decode(Body.of([opened]).data)


def open_v1(
    reader: V1Reader | None, sealed: Buffer, *, receiver: str, published_ms: int
) -> tuple[Messages, bytes, bytes]:
    """The message, its internal id, and a digest of the sealed bytes.

    Raises `OnexNotEnabled` without a `reader`, else as `V1Reader.open`.
    """
    if reader is None:
        raise OnexNotEnabled(
            f"a message of CipherMQ 1.x, whose sender can't be verified, and {receiver!r} accepts "
            "none: [one_x] in its identity.toml would allow it"
        )
    messages = reader.open(sealed, receiver, published_ms)
    message_id = messages.properties(0).headers[MESSAGE_ID]
    return messages, v1_format.internal_id(message_id), hashlib.sha256(sealed).digest()


def _sent_ms(said: str | None, otherwise: int) -> int:
    """The sender's time in milliseconds, if `said` is a valid one; else `otherwise`."""
    try:
        when = datetime.fromisoformat(said or "")
    except ValueError:
        return otherwise
    ms = int((when if when.tzinfo else when.replace(tzinfo=UTC)).timestamp() * 1000)
    return ms if 0 <= ms <= MAX_TIME_MS else otherwise
