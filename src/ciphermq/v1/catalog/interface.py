"""The part of a catalog that belongs to 1.x. One conformance suite tests every implementation."""

from __future__ import annotations

from typing import Protocol, cast

import msgspec

from ciphermq.server.catalog.interface import Catalog, CatalogExtension


class V1Publication(msgspec.Struct, frozen=True):
    """The recorded metadata of a published 1.x message."""

    message_id: str
    """The sender's own id. Events use `ciphermq.protocol.v1_format.internal_id` instead."""
    client: str
    exchange: str
    routing_key: str
    published_ms: int
    duplicate: bool = False
    """Whether the broker had stored the message before. It may have been killed before it recorded
    that, so the row is added if it is missing. An existing row stays as it is."""


class V1Catalog(CatalogExtension, Protocol):
    """Stores the keys of 1.x clients and the metadata of their messages."""

    async def put_v1_key(self, client: str, public_key: bytes) -> None:
        """Store a client's public key, durably and encrypted, replacing an earlier one.

        Such a key is not signed and has no version to compare.
        """

    async def get_v1_key(self, client: str) -> bytes | None:
        """Return a client's public key, or None; raise `CatalogError` if it can't be decrypted."""

    def note_message(self, publication: V1Publication) -> None:
        """Record a stored message. Never blocks; drops and counts the row if the buffer is full."""

    async def trace_message(self, message_id: str) -> dict[str, str | None] | None:
        """Return everything recorded of a message, including what is still buffered; or None.

        The values are ``message_id``, ``client``, ``exchange``, ``routing_key``, ``sent_time``
        (when it was published), ``delivered_time`` (first) and ``acknowledged_time`` (last). Times
        are in RFC 3339, and None if it has not happened. If two clients used one id, the first
        one's message counts.
        """


def v1_catalog(catalog: Catalog) -> V1Catalog:
    """Return the 1.x part of `catalog`. Every catalog has one while this extension is installed."""
    return cast("V1Catalog", catalog.extension)
