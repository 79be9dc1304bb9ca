"""Ends the wait for a reply when the broker has dropped a request, or a connection is lost.

A transient request is one that the broker forwards without storing it. The broker confirms such a
request when it accepts it. If no consumer acks the request, the broker sends DROPPED on the same
connection. That notice can't arrive once the connection has ended, so the request fails then too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ciphermq._common import limits
from ciphermq._common.escaping import printable
from ciphermq.client.connection.broker_connection import BrokerConnection
from ciphermq.errors import CipherMQError, ConnectionLost, MessageDropped, NoConsumer
from ciphermq.protocol import bitmap, ids
from ciphermq.protocol.cmq2.frames import Dropped

_MAX_EARLY_NOTICES: Final = 4 * limits.MAX_BATCH_MESSAGES
"""The most DROPPED notices to keep for requests whose confirmation has not been processed yet. The
limit is needed because a hostile broker can invent any number of notices.
"""
_MAX_REASON: Final = 500
_ERRORS: Final = {each.code: each for each in (NoConsumer, ConnectionLost)}


class TransientRequest:
    """A request that the broker doesn't store, and that awaits its reply."""

    __slots__ = ("connection", "failure", "message_id")

    def __init__(self, connection: BrokerConnection) -> None:
        self.connection = connection
        self.message_id = ""
        self.failure: asyncio.Future[CipherMQError] = asyncio.get_running_loop().create_future()
        """A future that resolves to the error that says why no reply will come."""

    def fail(self, error: CipherMQError) -> None:
        """Record why no reply will come, unless a reason is already recorded."""
        if not self.failure.done():
            self.failure.set_result(error)


class TransientRequests:
    """Tracks one client's unanswered requests that the broker doesn't store.

    It implements `reconnect.ConnectionListener`.
    """

    def __init__(self) -> None:
        self._open: dict[TransientRequest, None] = {}
        self._confirmed: dict[str, TransientRequest] = {}
        self._early: dict[str, CipherMQError] = {}

    @contextmanager
    def watching(self, connection: BrokerConnection) -> Iterator[TransientRequest]:
        """Track one request during the block, in which the caller sends it on `connection`."""
        request = TransientRequest(connection)
        self._open[request] = None
        try:
            yield request
        finally:
            del self._open[request]
            self._confirmed.pop(request.message_id, None)

    def confirmed(self, request: TransientRequest, message_id: str) -> None:
        """Record that the broker has accepted `request` under `message_id`."""
        if request not in self._open:  # its reply or its timeout came first
            return
        request.message_id = message_id
        self._confirmed[message_id] = request
        if (error := self._early.pop(message_id, None)) is not None:
            request.fail(error)

    def _dropped(self, frame: Dropped) -> None:
        if not self._open:
            return
        kind = _ERRORS.get(frame.code, MessageDropped)
        reason = f"the broker has dropped the request: {printable(frame.message[:_MAX_REASON])}"
        most = limits.MAX_BATCH_MESSAGES
        bits = int.from_bytes(frame.bitmap[: most // 8], "little")
        for index in bitmap.indices(bits):
            message_id = ids.message_id(frame.batch_id[:16], index)
            if (request := self._confirmed.get(message_id)) is not None:
                request.fail(kind(reason))
                continue
            self._early[message_id] = kind(reason)
            if len(self._early) > _MAX_EARLY_NOTICES:
                del self._early[next(iter(self._early))]

    # --- reconnect.ConnectionListener -----------------------------------------------------------

    def attach(self, connection: BrokerConnection) -> None:
        """Listen for DROPPED notices on `connection`."""
        connection.on_dropped = self._dropped

    def detach(self, connection: BrokerConnection) -> None:
        """Fail the requests that were sent on `connection`, which has ended."""
        for request in self._open:
            if request.connection is connection:
                request.fail(
                    ConnectionLost(
                        f"the connection to the broker ({connection.peer}) ended before the reply "
                        "came; the request may have been carried out"
                    )
                )

    def ending(self, connection: BrokerConnection) -> None:
        """Do nothing. The requests are failed in `detach`, once the connection has ended."""

    def settled(self, connection: BrokerConnection) -> bool:
        """Return whether no request that was sent on `connection` still awaits its reply."""
        return all(request.connection is not connection for request in self._open)
