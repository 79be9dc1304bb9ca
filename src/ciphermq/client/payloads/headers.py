"""The encrypted headers that connect the message of a large payload with its chunks.

The message has no payload of its own, only a header that describes the chunks: the manifest.

::

    ciphermq-payload: ID.PIECES.SIZE.BYTES.SHA256    the manifest
    ciphermq-piece: ID.NUMBER                        a chunk, from 1
    ciphermq-piece: ID.NUMBER.PIECES.SHA256          the last chunk

All chunks but the last have SIZE bytes. Ids and hashes are hexadecimal.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from ciphermq.errors import BodyRefused
from ciphermq.protocol.message import NO_PROPERTIES, OutgoingMessage, Properties

PAYLOAD_HEADER: Final = "ciphermq-payload"
CHUNK_HEADER: Final = "ciphermq-piece"
_MANIFEST: Final = re.compile(
    r"([0-9a-f]{16})\.([0-9]{1,10})\.([0-9]{1,7})\.([0-9]{1,15})\.([0-9a-f]{64})"
)


class PayloadManifest(NamedTuple):
    """Describes a large payload's chunks. The payload's message carries this in a header."""

    id: int
    chunks: int
    chunk_size: int
    """The size in bytes of every chunk except the last."""
    size: int
    """The size in bytes of the whole payload."""
    sha256: str
    """The hash of the whole payload, in hexadecimal."""

    def message(
        self, headers: Mapping[str, str], content_type: str | None, sent_ms: int
    ) -> OutgoingMessage:
        """Return the message that carries this manifest, and the application's own properties."""
        value = f"{self.id:016x}.{self.chunks}.{self.chunk_size}.{self.size}.{self.sha256}"
        return OutgoingMessage(b"", {**headers, PAYLOAD_HEADER: value}, content_type, sent_ms)


def manifest_in(properties: Properties) -> PayloadManifest | None:
    """Return the description of a large payload in a message's headers (its manifest).

    Returns None for an ordinary message, which contains its payload. Raises `BodyRefused` if the
    manifest is malformed.
    """
    if (value := properties.headers.get(PAYLOAD_HEADER)) is None:
        return None
    found = _MANIFEST.fullmatch(value)
    if found is None:
        raise BodyRefused(f"the header {PAYLOAD_HEADER} is not well formed: {value[:120]!r}")
    manifest = PayloadManifest(
        int(found[1], 16), int(found[2]), int(found[3]), int(found[4]), found[5]
    )
    full = (manifest.chunks - 1) * manifest.chunk_size
    if not full < manifest.size <= full + manifest.chunk_size:
        raise BodyRefused(f"the header {PAYLOAD_HEADER} contradicts itself: {value!r}")
    return manifest


def without_own(properties: Properties) -> Properties:
    """Return the properties without the header that describes a large payload's chunks."""
    headers = dict(properties.headers)
    headers.pop(PAYLOAD_HEADER, None)
    if not headers and properties.content_type is None:
        return NO_PROPERTIES
    return Properties(properties.content_type, headers)


def chunk_mark(payload: int, number: int, chunks: int = 0, sha256: str = "") -> str:
    """Return the header value for chunk `number`.

    For the last chunk, also pass the number of `chunks` and the `sha256` of the whole payload.
    """
    mark = f"{payload:016x}.{number}"
    return f"{mark}.{chunks}.{sha256}" if chunks else mark
