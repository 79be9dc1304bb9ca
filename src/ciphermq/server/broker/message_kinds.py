"""The interface through which an extension adds a kind of message besides sealed batches.

The broker calls such messages *foreign*. It stores, routes and dead-letters each like a batch of
one, and distinguishes it from a sealed batch by its id: a UUID of version 8 instead of 7. A
consumer takes either all messages, or only those of the foreign kind.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from ciphermq._common.extensions import Seam
from ciphermq.protocol.envelope import Buffer
from ciphermq.server.broker.queues import FOREIGN_VERSION, VERSION_SHIFT, StoredBatch

_KEY: Final = f"uuid{FOREIGN_VERSION}"
_EXTENSION: Final = "v1"
"""The name of the extension that handles messages which are not sealed batches. The journal doesn't
record this name, so the core has to know it to tell the user what to install.
"""


class MessageIndex(Protocol):
    """Finds a message by its id in any queue, for the kind of message that an extension adds."""

    def add(self, batch: StoredBatch) -> None:
        """Add a message that the broker has stored."""

    def drop(self, batch: StoredBatch) -> None:
        """Remove a message that is in no queue any more."""

    def find(self, sender: str, batch_id: int) -> StoredBatch:
        """Return the message that `sender` wants redelivered; raise `Refused` if there is none."""


class MessageKind(msgspec.Struct, frozen=True, kw_only=True):
    """A kind of message that an extension adds, and the rules for the consumers of that kind.

    The rules apply to consumers that take only this kind of message, and no sealed batches.
    """

    protocol: str
    """The protocol that this kind's consumers speak, as it is shown to operators."""
    has_ack_timeout: bool
    """Whether the queue's ack timeout applies to consumers that take only this kind of message."""
    redelivery_takes_credit: bool
    """Whether a redelivery uses up the credit of this kind's consumers, as a first delivery does.
    """
    acks_linger: bool
    """Whether the journal may wait with writing an ack of such a message, so that the ack shares a
    disk sync with the next record.
    """
    new_index: Callable[[], MessageIndex]
    receiver_of: Callable[[Buffer], str]
    """Returns the receiver that a stored message names, or an empty text if it is damaged."""


MESSAGE_KINDS: Final = Seam[MessageKind]("message_kinds")
"""The kind of message that an extension has registered, keyed by the UUID version of its ids."""


def is_foreign(batch_id: bytes) -> bool:
    """Whether `batch_id` belongs to a message of an extension's kind, not to a sealed batch."""
    return int.from_bytes(batch_id, "big") >> VERSION_SHIFT & 0xF == FOREIGN_VERSION


def has_foreign_kind() -> bool:
    """Whether the extension that adds a kind of message besides sealed batches is installed."""
    return _KEY in MESSAGE_KINDS


def foreign_kind(needed_by: str = "a stored message") -> MessageKind:
    """Return the kind of message that an extension adds; raise `NotInstalled` if it is missing."""
    return MESSAGE_KINDS.get(_KEY, needed_by=needed_by, extension=_EXTENSION)
