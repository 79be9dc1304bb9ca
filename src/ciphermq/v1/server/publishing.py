"""Records stored 1.x messages, whichever protocol they came with, and keeps a sender's order."""

from __future__ import annotations

from ciphermq._common.telemetry.message_log import MessagePublished
from ciphermq.errors import AfterRefusal, ConflictingDuplicate
from ciphermq.protocol.envelope import Header
from ciphermq.server.context import ServerContext
from ciphermq.server.engine.interface import Published
from ciphermq.v1.catalog import V1Publication, v1_catalog


class PublishOrder:
    """After ``keep_order``, keeps a connection's messages from overtaking a refused one.

    Clients of 1.x give up on a refused message and go on, so a client must ask for this.
    """

    def __init__(self) -> None:
        self.is_kept = False
        self._awaited: str | None = None
        """The id of the refused message that must come again before any other."""

    def admit(self, message_id: str) -> None:
        """Raise `AfterRefusal` if this message would overtake a refused one."""
        if self._awaited not in (None, message_id):
            raise AfterRefusal(f"this message must not overtake the refused {self._awaited}")
        self._awaited = None

    def note_refusal(self, message_id: str, error: Exception) -> None:
        """Note that a message was refused. After a conflict, the queues have one with its id."""
        if self.is_kept and self._awaited is None and not isinstance(error, ConflictingDuplicate):
            self._awaited = message_id


def note_message(
    context: ServerContext, client: str, header: Header, message_id: str, stored: Published
) -> None:
    """Note a stored message of 1.x in the log and the catalog.

    The catalog is also told about a duplicate, because a killed broker may have stored the
    message without recording it.
    """
    exchange, key = header.exchange, header.routing_key
    if not stored.duplicate:
        context.message_log.note(MessagePublished, message_id, client, exchange, key, stored.names)
    v1_catalog(context.catalog).note_message(
        V1Publication(message_id, client, exchange, key, header.created_ms, stored.duplicate)
    )
