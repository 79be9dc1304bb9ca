"""The message of a large payload as the application sees it, after its chunks are downloaded."""

from __future__ import annotations

from array import array
from pathlib import Path

from ciphermq.client.payloads.headers import without_own
from ciphermq.errors import UsageError
from ciphermq.protocol.body import Messages


class FetchedPayload(Messages):
    """A received message with its large payload in place of the header that listed the chunks."""

    __slots__ = ("_size", "file")

    in_pieces = True

    def __init__(self, manifest_messages: Messages, size: int, content: bytes | Path) -> None:
        """Create the message. `content` is the payload, or the path of a file that holds it."""
        data = content if isinstance(content, bytes) else b""
        sent = array("Q", [manifest_messages.sent_ms(0)])
        super().__init__(
            data, sent, [without_own(manifest_messages.properties(0))], array("I", [len(data)])
        )
        self.file = None if isinstance(content, bytes) else content
        self._size = size

    @property
    def memory(self) -> tuple[int, int]:
        """See `Messages.memory`.

        The payload's size counts even if it is in a file. The receiver's limit on memory then also
        limits its use of the disk.
        """
        return id(self), self._size

    def payload(self, index: int) -> bytes:
        """See `Messages`. Raises `UsageError` for a payload in a file."""
        if self.file is not None:
            raise UsageError(
                f"the payload has {self._size} bytes, more than the receiver's max_payload: read "
                "it from the message's `file`"
            )
        return super().payload(index)

    def payloads(self) -> list[bytes]:
        """See `Messages`."""
        return [self.payload(0)]

    def joined_payloads(self) -> bytes:
        """See `Messages`."""
        return self.payload(0)
