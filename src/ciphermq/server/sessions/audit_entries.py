"""Writes audit entries: connections, refusals, changes, and all commands of administrators.

Messages are not recorded, nor are the queues for the chunks of large payloads.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from ciphermq.errors import AccessRefused, CipherMQError, InternalError
from ciphermq.protocol.cmq2.frames import Declare, Delete, FrameType, KeyPut, Pause, Request
from ciphermq.protocol.ids import message_id
from ciphermq.protocol.payload import parse_queue
from ciphermq.server.access.policy import BROKER, Action
from ciphermq.server.client_session import ClientConnection
from ciphermq.server.context import ServerContext

_CHANGES: Final[Mapping[FrameType, str]] = {
    FrameType.DECLARE: "declared",
    FrameType.UPDATE: "updated",
    FrameType.DELETE: "deleted",
    FrameType.BIND: "bound",
    FrameType.UNBIND: "unbound",
    FrameType.PURGE: "purged",
    FrameType.REDRIVE: "dead letters put back",
    FrameType.PAUSE: "paused",
    FrameType.DEAD_REDRIVE: "dead letter put back",
    FrameType.DEAD_DROP: "dead letter dropped",
    FrameType.KEY_PUT: "key registered",
}
"""The audit event for each request that changes something. These are recorded for every client."""

_READS: Final[Mapping[FrameType, str]] = {
    FrameType.PEEK: "queue looked into",
    FrameType.DEAD_READ: "dead letter read",
    FrameType.LIST: "listed",
    FrameType.STATUS: "status read",
    FrameType.TRACE: "message traced",
    FrameType.CHECK_ACCESS: "access checked",
    FrameType.PAGE: "link to the page made",
}
"""The audit event for each kind of read-only request. Only administrators' requests are recorded.

An administrator's program may send such requests every second. So these audit entries are
rate-limited, like the entries about ordinary clients. Requests beyond the limit are only counted.
"""


def record_connection(
    context: ServerContext, client: str, connection: ClientConnection, software: str
) -> None:
    """Record that a client has connected."""
    context.audit.note_client(
        "connected",
        client,
        peer=connection.peer,
        software=software,
        certificate_sha256=hashlib.sha256(connection.peer_certificate).hexdigest(),
    )


def record_end(
    context: ServerContext, client: str, connection: ClientConnection, reason: CipherMQError | None
) -> None:
    """Record that a client has disconnected. `reason` is the error if its connection broke."""
    lost = {} if reason is None else {"lost": reason.code}
    context.audit.note_client("disconnected", client, peer=connection.peer, **lost)


def already_there(context: ServerContext, frame: Request) -> bool:
    """Return whether a request changes nothing that is worth an audit entry.

    That is the case if the request declares something that exists, as programs do at each start. It
    is also the case if the request only reuses a reply queue that the server has kept, or returns
    such a queue for reuse.
    """
    if isinstance(frame, Delete):
        return frame.reuse and context.reply_queues.keeps(frame.queue or "")
    if not isinstance(frame, Declare):
        return False
    if frame.queue is not None:
        name = str(frame.queue.get("name"))
        reused = frame.reuse and context.reply_queues.unused(context.engine, name) is not None
        return reused or context.engine.queue(name) is not None
    return context.engine.exchange(str((frame.exchange or {}).get("name"))) is not None


def record_request(
    context: ServerContext, client: str, frame: Request, error: BaseException | None = None
) -> None:
    """Record a request that was done, or that failed with `error`."""
    if isinstance(error, AccessRefused):
        record_refusal(context, client, error, request=frame.TYPE.name)
        return
    if error is None and _is_own_payload(client, frame):
        return
    administrator = context.access.decide(client, Action.SEE, BROKER)
    change = _CHANGES.get(frame.TYPE)
    if isinstance(frame, Pause) and not frame.paused:
        change = "resumed"
    event = change or (_READS.get(frame.TYPE) if administrator else None)
    if event is None or (error is not None and not administrator):
        return
    details = _details(frame)
    if error is not None:
        event = f"not {event}"
        details["reason"] = getattr(error, "code", InternalError.code)
    if administrator and change:
        context.audit.note(event, by=client, administrator=True, **details)
    else:
        context.audit.note_client(event, client, administrator=administrator, **details)


def _is_own_payload(client: str, frame: Request) -> bool:
    """Whether a request declares or deletes the chunk queue of the client's own large payload."""
    if isinstance(frame, Declare):
        name = str((frame.queue or {}).get("name"))
    else:
        name = (isinstance(frame, Delete) and frame.queue) or ""
    found = parse_queue(name)
    return found is not None and found[0] == client


def record_refusal(
    context: ServerContext, client: str, error: AccessRefused, request: str = "PUBLISH"
) -> None:
    """Record that a client asked for something that it may not do."""
    context.audit.note_client("access refused", client, request=request, reason=str(error))


def _details(frame: Request) -> dict[str, Any]:
    if isinstance(frame, KeyPut):
        group = {"group": frame.group} if frame.group else {}
        return {**group, "record_sha256": hashlib.sha256(frame.record).hexdigest()}
    members: dict[str, Any] = msgspec.to_builtins(frame)
    members.pop("request", None)
    members.pop("reuse", None)
    if broker_id := getattr(frame, "broker_id", None):
        members["broker_id"] = message_id(broker_id[:16], 0)
    return members
