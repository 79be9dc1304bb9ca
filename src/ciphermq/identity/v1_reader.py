"""The interface through which the extension ``ciphermq.v1`` lets an identity open 1.x messages.

Without the extension, an identity that enables ``[one_x]`` can still be opened and exported in
full. Its receivers stop with `NotInstalled` at the first 1.x message, which stays in its queue.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NoReturn, Protocol

from ciphermq._common.extensions import Seam
from ciphermq._common.installed import missing_extension
from ciphermq.crypto.keystore.interface import Opener
from ciphermq.identity.files import V1IdentitySettings
from ciphermq.protocol.body import Messages
from ciphermq.protocol.envelope import Buffer

_PURPOSE: Final = "an identity that accepts messages of CipherMQ 1.x"


class V1KeyPair(Protocol):
    """The key that 1.x senders seal to."""

    @property
    def public_key(self) -> bytes:
        """The X25519 public key."""


class V1Opener(Protocol):
    """Opens the 1.x messages of one identity."""

    @property
    def key(self) -> V1KeyPair:
        """The identity's 1.x key."""

    def open(self, sealed: Buffer, receiver: str, published_ms: int) -> tuple[Messages, bytes]:
        """Return the one message in `sealed` and its internal id.

        Raises `BatchError` if the message is damaged or can't be decrypted.

        A message without a time of its own gets `published_ms`.
        """


V1ReaderLoader = Callable[[Path, V1IdentitySettings, Iterable[Opener]], V1Opener]

V1_READERS: Final = Seam[V1ReaderLoader]("identity_readers")
"""The hook with which the extension registers the function that loads an identity's 1.x key. That
function gets the identity's directory, its ``[one_x]`` settings and its other keys.
"""


def load_v1_reader(
    directory: Path, settings: V1IdentitySettings | None, other_keys: Iterable[Opener]
) -> V1Opener | None:
    """Return the identity's reader of 1.x messages, or None if it doesn't accept them."""
    if settings is None or not settings.enabled:
        return None
    load = V1_READERS.find("v1", needed_by=_PURPOSE)
    return _MissingReader() if load is None else load(directory, settings, other_keys)


class _MissingReader:
    """Replaces the 1.x reader when the extension is not installed.

    Its error is not a `BatchError`, because that would turn a valid message into a dead letter.
    """

    @property
    def key(self) -> NoReturn:
        raise missing_extension(_PURPOSE, "v1")

    def open(self, sealed: Buffer, receiver: str, published_ms: int) -> NoReturn:
        raise missing_extension("opening a message of CipherMQ 1.x", "v1")
