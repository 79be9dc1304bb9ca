"""The client library: connecting, sending and receiving, and the Inbox and the Outbox."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from ciphermq.client.client import Client
    from ciphermq.client.connecting import connect
    from ciphermq.client.identity.identity import Identity
    from ciphermq.client.inbox.postgres_inbox import PostgresInbox
    from ciphermq.client.inbox.sqlite_inbox import Inbox
    from ciphermq.client.outbox.sqlite.sqlite_outbox import Outbox
    from ciphermq.client.receiving.gaps import MessageGap
    from ciphermq.client.receiving.messages import Batch, Message
    from ciphermq.client.receiving.receiver import Receiver
    from ciphermq.client.sending.sender import Sender

__all__ = [
    "Batch",
    "Client",
    "Identity",
    "Inbox",
    "Message",
    "MessageGap",
    "Outbox",
    "PostgresInbox",
    "Receiver",
    "Sender",
    "connect",
]

_HOMES: Final = {
    "Batch": "receiving.messages",
    "Client": "client",
    "Identity": "identity.identity",
    "Inbox": "inbox.sqlite_inbox",
    "Message": "receiving.messages",
    "MessageGap": "receiving.gaps",
    "Outbox": "outbox.sqlite.sqlite_outbox",
    "PostgresInbox": "inbox.postgres_inbox",
    "Receiver": "receiving.receiver",
    "Sender": "sending.sender",
    "connect": "connecting",
}


def _import_on_first_use(name: str) -> Any:
    # These names are imported on first use, so that importing a module such as `identity.files`
    # doesn't load the whole client.
    if name in _HOMES:
        value = getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
        globals()[name] = value
        return value
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


# A type checker that sees a module's `__getattr__` accepts every name, even a misspelt one.
if not TYPE_CHECKING:
    __getattr__ = _import_on_first_use
