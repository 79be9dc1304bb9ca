"""Defines which frames each side of a ``cmq/2`` connection may send, when, and up to what size.

Each direction of a connection has its own state, which changes with the frames sent in it and with
the other side's HELLO and CLOSE::

    client   NEW ──HELLO──► OPEN ──CLOSE──► CLOSED
    server   WAITING ··the client's HELLO··► NEW ──HELLO──► OPEN ──CLOSE──► CLOSED
    either   OPEN ··the other's CLOSE··► CLOSING ──CLOSE──► CLOSED

``CLOSING`` restricts only what the side in that state sends. Frames can pass each other on the
wire. So a side that has sent CLOSE must still accept every frame that its peer could have sent
before receiving that CLOSE.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Final, NamedTuple

from ciphermq._common import limits
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.cmq2.frames import (
    Frame,
    FrameType,
)

MAX_REQUEST_FRAME: Final = 32 * limits.KIB
"""The maximum size of a client's request frame. A request holds only names and numbers, or a key
record with its certificate chain.
"""

MAX_ANSWER_FRAME: Final = limits.MAX_CRL + 64 * limits.KIB
"""The maximum size of the broker's answer to a request. The largest answer is a CRL."""

MAX_FRAME: Final = limits.MAX_SEALED + 64 * limits.KIB
"""The maximum size of a PUBLISH or DELIVER frame: a sealed batch and the fields before it."""


class Role(Enum):
    """A side of the connection."""

    CLIENT = "client"
    SERVER = "server"

    @property
    def peer(self) -> Role:
        """The other side."""
        return Role.SERVER if self is Role.CLIENT else Role.CLIENT


class ConnectionState(Enum):
    """The state of one direction of a connection."""

    WAITING = "waiting"
    """The server's state until it receives the client's HELLO."""
    NEW = "new"
    """This side must send its HELLO next."""
    OPEN = "open"
    CLOSING = "closing"
    """The other side has sent CLOSE. This side sends the answers that it owes, then its CLOSE."""
    CLOSED = "closed"
    """This side has sent CLOSE, and sends nothing more."""


class FrameRule(NamedTuple):
    """A frame type's class, and its maximum length when the client or the server sends it.

    A length of 0 means that this side may not send the frame.
    """

    frame: type[Frame]
    client: int
    server: int


_REQUEST: Final = MAX_REQUEST_FRAME

RULES: Final[Mapping[FrameType, FrameRule]] = {
    FrameType.HELLO: FrameRule(frames.Hello, _REQUEST, _REQUEST),
    FrameType.OK: FrameRule(frames.Ok, _REQUEST, MAX_ANSWER_FRAME),
    FrameType.ERROR: FrameRule(frames.Error, 0, _REQUEST),
    FrameType.PUBLISH: FrameRule(frames.PublishFrame, MAX_FRAME, 0),
    FrameType.CONFIRM: FrameRule(frames.ConfirmFrame, 0, 10),
    FrameType.RETURN: FrameRule(frames.Return, 0, _REQUEST),
    FrameType.DELIVER: FrameRule(frames.DeliverFrame, 0, MAX_FRAME),
    FrameType.ACK: FrameRule(frames.AckFrame, 19 + limits.MAX_BATCH_MESSAGES // 8, 0),
    FrameType.NACK: FrameRule(frames.Nack, _REQUEST, 0),
    FrameType.DECLARE: FrameRule(frames.Declare, _REQUEST, 0),
    FrameType.DELETE: FrameRule(frames.Delete, _REQUEST, 0),
    FrameType.BIND: FrameRule(frames.Bind, _REQUEST, 0),
    FrameType.UNBIND: FrameRule(frames.Unbind, _REQUEST, 0),
    FrameType.CONSUME: FrameRule(frames.Consume, _REQUEST, 0),
    FrameType.CANCEL: FrameRule(frames.Cancel, _REQUEST, 0),
    FrameType.CREDIT: FrameRule(frames.Credit, _REQUEST, 0),
    FrameType.MARK_WAITING: FrameRule(frames.MarkWaiting, _REQUEST, 0),
    FrameType.FETCH: FrameRule(frames.Fetch, _REQUEST, 0),
    FrameType.PURGE: FrameRule(frames.Purge, _REQUEST, 0),
    FrameType.PEEK: FrameRule(frames.Peek, _REQUEST, 0),
    FrameType.REDRIVE: FrameRule(frames.Redrive, _REQUEST, 0),
    FrameType.PAUSE: FrameRule(frames.Pause, _REQUEST, 0),
    FrameType.DEAD_READ: FrameRule(frames.DeadRead, _REQUEST, 0),
    FrameType.DEAD_REDRIVE: FrameRule(frames.DeadRedrive, _REQUEST, 0),
    FrameType.DEAD_DROP: FrameRule(frames.DeadDrop, _REQUEST, 0),
    FrameType.LIST: FrameRule(frames.List, _REQUEST, 0),
    FrameType.STATUS: FrameRule(frames.Status, _REQUEST, 0),
    FrameType.TRACE: FrameRule(frames.Trace, _REQUEST, 0),
    FrameType.KEY_PUT: FrameRule(frames.KeyPut, limits.MAX_GROUP_RECORD + _REQUEST, 0),
    FrameType.KEY_GET: FrameRule(frames.KeyGet, _REQUEST, 0),
    FrameType.CRL_GET: FrameRule(frames.CrlGet, _REQUEST, 0),
    FrameType.CRL_PUT: FrameRule(frames.CrlPut, limits.MAX_CRL + _REQUEST, 0),
    FrameType.RENEWAL_ASK: FrameRule(frames.RenewalAsk, _REQUEST, 0),
    FrameType.RENEWAL_LIST: FrameRule(frames.RenewalList, _REQUEST, 0),
    FrameType.RENEWAL_PUT: FrameRule(frames.RenewalPut, _REQUEST, 0),
    FrameType.AUDIT_HEAD: FrameRule(frames.AuditHead, _REQUEST, 0),
    FrameType.PING: FrameRule(frames.Ping, _REQUEST, _REQUEST),
    FrameType.RECONNECT: FrameRule(frames.Reconnect, 0, _REQUEST),
    FrameType.CLOSE: FrameRule(frames.Close, _REQUEST, _REQUEST),
    FrameType.CANCELLED: FrameRule(frames.Cancelled, 0, _REQUEST),
    FrameType.CHECK_ACCESS: FrameRule(frames.CheckAccess, _REQUEST, 0),
    FrameType.ALERTS: FrameRule(frames.Alerts, _REQUEST, 0),
    FrameType.PAGE: FrameRule(frames.Page, _REQUEST, 0),
    FrameType.UPDATE: FrameRule(frames.Update, _REQUEST, 0),
    FrameType.DROPPED: FrameRule(frames.Dropped, 0, _REQUEST),
    FrameType.READ_PIECE: FrameRule(frames.ReadPiece, _REQUEST, 0),
}

_GREETING: Final = {FrameType.HELLO, FrameType.CLOSE}
_EVERYTHING: Final = set(FrameType) - {FrameType.HELLO}

_MAY_SEND: Final[Mapping[tuple[Role, ConnectionState], set[FrameType]]] = {
    (Role.CLIENT, ConnectionState.NEW): _GREETING,
    (Role.CLIENT, ConnectionState.OPEN): _EVERYTHING,
    (Role.CLIENT, ConnectionState.CLOSING): {
        FrameType.ACK,
        FrameType.NACK,
        FrameType.OK,
        FrameType.CLOSE,
    },
    (Role.SERVER, ConnectionState.WAITING): {FrameType.ERROR, FrameType.CLOSE},
    (Role.SERVER, ConnectionState.NEW): _GREETING | {FrameType.ERROR},
    (Role.SERVER, ConnectionState.OPEN): _EVERYTHING,
    (Role.SERVER, ConnectionState.CLOSING): {
        FrameType.CONFIRM,
        FrameType.RETURN,
        FrameType.OK,
        FrameType.ERROR,
        FrameType.CLOSE,
    },
}


def _lengths(role: Role, state: ConnectionState) -> dict[int, int]:
    allowed = _MAY_SEND.get((role, state), set())
    lengths = {
        int(kind): rule.client if role is Role.CLIENT else rule.server
        for kind, rule in RULES.items()
        if kind in allowed
    }
    return {kind: length for kind, length in lengths.items() if length}


LENGTHS: Final[Mapping[tuple[Role, ConnectionState], Mapping[int, int]]] = {
    (role, state): _lengths(role, state) for role in Role for state in ConnectionState
}
"""For each role and state, the frame types that may be sent and their maximum lengths."""

FIRST_STATE: Final[Mapping[Role, ConnectionState]] = {
    Role.CLIENT: ConnectionState.NEW,
    Role.SERVER: ConnectionState.WAITING,
}

AFTER_OWN: Final[Mapping[tuple[ConnectionState, FrameType], ConnectionState]] = {
    (ConnectionState.NEW, FrameType.HELLO): ConnectionState.OPEN,
    **{(state, FrameType.CLOSE): ConnectionState.CLOSED for state in ConnectionState},
}
"""The next state of a side after it has sent a frame. Frames not listed don't change the state."""

AFTER_PEER: Final[Mapping[tuple[ConnectionState, FrameType], ConnectionState]] = {
    (ConnectionState.WAITING, FrameType.HELLO): ConnectionState.NEW,
    **{
        (state, FrameType.CLOSE): ConnectionState.CLOSING
        for state in (ConnectionState.WAITING, ConnectionState.NEW, ConnectionState.OPEN)
    },
}
"""The next state of a side after its peer has sent a frame. Other frames don't change it."""
