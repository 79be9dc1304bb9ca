"""Lets a test replace a service's database and runner with a `StandIn`.

Each open test broker registers itself in the list `brokers`. Only `ciphermq.testing` does that.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, Protocol

from ciphermq.client.outbox.options import SendOptions
from ciphermq.client.outbox.outcomes import MessageState
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.service.transactions import ServiceTransaction


class StandIn(Protocol):
    """Takes the place of one service's database and runner."""

    def transaction(self) -> ServiceTransaction:
        """See `Service.transaction`."""

    def add(self, db: object, message: OutgoingMessage, options: SendOptions) -> str:
        """See `ServiceDatabase.add`."""

    async def add_async(self, db: object, message: OutgoingMessage, options: SendOptions) -> str:
        """See `ServiceDatabase.add_async`."""

    def cancel(self, db: object, message_id: str) -> bool:
        """See `ServiceDatabase.cancel`."""

    async def cancel_async(self, db: object, message_id: str) -> bool:
        """See `ServiceDatabase.cancel_async`."""

    def state(self, message_id: str) -> MessageState:
        """See `Service.state`."""

    def lifespan(self, database: object) -> AbstractAsyncContextManager[object]:
        """See `Service.lifespan`."""

    async def run(self, database: object) -> None:
        """See `Service.run`."""

    def stop(self) -> None:
        """See `Service.stop`."""


brokers: Final[list[Callable[[Any], StandIn | None]]] = []
"""One function for each open test broker, of which only the last is used. The function takes a
service, and returns the `StandIn` that works in its place, or None if the test uses a real broker.

This list is not a context variable, because a test's web server has threads of its own.
"""
