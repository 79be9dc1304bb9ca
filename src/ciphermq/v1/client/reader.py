"""Opens messages of CipherMQ 1.x, for identities that accept them.

Such a message is not signed, and is not bound to its id, queue or time. So anyone who may publish
can forge one. An identity opens these messages only if its ``identity.toml`` enables that, and uses
a separate key for them. They are delivered as unverified, without a sender.

A message of the other dialect can't be decrypted, and becomes a dead letter. Without ``[one_x]
enabled``, each message becomes a dead letter with the reason ``onex-not-enabled``, and can be
redriven later. A message's 1.x id is in its header ``message_id``, and an Inbox knows the message
by that id alone.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path

from ciphermq._common.hints import shell_words
from ciphermq._common.presence import exists
from ciphermq.crypto.keystore.interface import Opener
from ciphermq.errors import IdentityError
from ciphermq.identity.files import V1IdentitySettings
from ciphermq.identity.v1_reader import V1ReaderLoader
from ciphermq.protocol import body
from ciphermq.protocol.body import Body, Messages
from ciphermq.protocol.envelope import MAX_TIME_MS, Buffer
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.protocol.v1_format import PayloadCipher, SessionSeal, internal_id
from ciphermq.v1.keys import PRIVATE_FILE, V1Key
from ciphermq.v1.message import Dialect, parse
from ciphermq.v1.seal import open_message

MESSAGE_ID = "message_id"
"""The header with a 1.x message's id."""


class V1Reader:
    """Decrypts 1.x messages with an identity's 1.x key, by the method that its settings name."""

    def __init__(self, key: V1Key, settings: V1IdentitySettings) -> None:
        self.key = key
        self._dialect = dialect_of(settings)

    @classmethod
    def load(
        cls, directory: Path, settings: V1IdentitySettings, others: Iterable[Opener]
    ) -> V1Reader:
        """Return the reader of the identity in `directory`, whose other keys are `others`.

        Raises `IdentityError` if there is no key for 1.x, or if that key is also one of `others`.
        """
        path = directory / settings.keys / PRIVATE_FILE
        # An identity that is mounted as a container's secret has no subdirectories, so its key file
        # has the directory's name as a prefix.
        if exists(flat := directory / f"{settings.keys}.{PRIVATE_FILE}"):
            path = flat
        if not exists(path):
            raise IdentityError(
                f"[one_x] is enabled, and its private key {path} is missing: make one with "
                f"`ciphermq keys make --out {shell_words(path.parent)}`"
            )
        key = V1Key.load(path)
        # The 1.x key must differ from the keys for this version's batches, so that opening one kind
        # of message reveals nothing about the other. A substring test is needed, because a hybrid
        # public key contains an X25519 key.
        if any(key.public_key in bytes(other.public_key) for other in others):
            raise IdentityError(
                f"{path} is also the key of sealed batches: make one only for 1.x with `ciphermq "
                "keys make`"
            )
        return cls(key, settings)

    def open(self, sealed: Buffer, receiver: str, published_ms: int) -> tuple[Messages, bytes]:
        """Decrypt a 1.x message, and return it as a batch of one, with the batch's id.

        The id that the 1.x sender chose is in the header ``message_id``. See `V1Opener.open`.
        """
        message = parse(sealed)
        text = open_message(message, receiver=receiver, key=self.key, dialect=self._dialect)
        sent_ms = _sent_ms(message.sent_time, published_ms)
        opened = OutgoingMessage(text, {MESSAGE_ID: message.message_id}, None, sent_ms)
        return body.decode(Body.of([opened]).data), internal_id(message.message_id)


load_reader: V1ReaderLoader = V1Reader.load


def dialect_of(settings: V1IdentitySettings) -> Dialect:
    """Return the variant of 1.x encryption that the identity's settings name for its peers."""
    seal, cipher = SessionSeal(settings.dialect), PayloadCipher(settings.cipher)
    return Dialect(seal, cipher, settings.separate_tag)


def _sent_ms(sent_time: str | None, default: int) -> int:
    """Return the sender's time in milliseconds, or `default` if it is invalid."""
    try:
        when = datetime.fromisoformat(sent_time or "")
    except ValueError:
        return default
    ms = int((when if when.tzinfo else when.replace(tzinfo=UTC)).timestamp() * 1000)
    return ms if 0 <= ms <= MAX_TIME_MS else default
