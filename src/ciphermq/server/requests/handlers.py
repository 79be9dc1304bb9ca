"""The handler of each request, by its frame type."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from ciphermq.protocol.cmq2.frames import (
    FrameType,
)
from ciphermq.server.context import ServerContext
from ciphermq.server.requests import access_check, keys, listings, messages, monitoring, topology

RequestHandler = Callable[[ServerContext, str, Any], Awaitable[Any]]
"""A function that handles a client's request. It returns the answer's `result`, or raises
`Refused`.
"""


HANDLERS: Final[Mapping[FrameType, RequestHandler]] = {
    FrameType.DECLARE: topology.declare,
    FrameType.UPDATE: topology.update,
    FrameType.DELETE: topology.delete,
    FrameType.BIND: topology.bind,
    FrameType.UNBIND: topology.unbind,
    FrameType.KEY_PUT: keys.key_put,
    FrameType.KEY_GET: keys.key_get,
    FrameType.CRL_GET: keys.crl_get,
    FrameType.CRL_PUT: keys.crl_put,
    FrameType.RENEWAL_ASK: keys.renewal_ask,
    FrameType.RENEWAL_LIST: keys.renewals_of_the_ca,
    FrameType.RENEWAL_PUT: keys.renewals_of_the_ca,
    FrameType.CHECK_ACCESS: access_check.check_access,
    FrameType.AUDIT_HEAD: monitoring.audit_head,
    FrameType.LIST: listings.list_rows,
    FrameType.STATUS: monitoring.status,
    FrameType.TRACE: monitoring.trace,
    FrameType.PAGE: monitoring.page,
    FrameType.PURGE: messages.purge,
    FrameType.PEEK: messages.peek,
    FrameType.REDRIVE: messages.redrive,
    FrameType.PAUSE: topology.pause,
    FrameType.DEAD_READ: messages.read_dead,
    FrameType.DEAD_REDRIVE: messages.redrive_dead,
    FrameType.DEAD_DROP: messages.drop_dead,
}
