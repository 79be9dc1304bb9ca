"""Sends CONFIRM frames: they answer numbered frames in order, many with one frame."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from typing import Any, TypeVar

from ciphermq._common import limits
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import CatalogError, InternalError, JournalFailed, Refused, Unavailable
from ciphermq.protocol.cmq2.frames import ConfirmFrame, ConfirmKind
from ciphermq.transport.frame_connection import FrameConnection


class ConfirmBatcher:
    """Confirms a connection's publishes, or its acks.

    A CONFIRM covers all numbers up to its own, so none is sent beyond a number that still waits.
    Everything settled within one iteration of the event loop shares one frame.
    """

    def __init__(
        self,
        connection: FrameConnection,
        kind: ConfirmKind,
        on_idle: Callable[[], None],
        held: Collection[object] = (),
    ) -> None:
        """`on_idle` is called whenever nothing waits any more. While `held` is not empty, a CONFIRM
        may be sent with the next frame, since the client does not wait for it."""
        self._connection = connection
        self._kind = kind
        self._on_idle = on_idle
        self._held = held
        self._loop = asyncio.get_running_loop()
        self.waiting: deque[int] = deque()
        """The frames that no CONFIRM covers yet, even if they are settled. Each is appended when
        it is received."""
        self._settled: dict[int, bool] = {}
        self._reached = 0
        self._sent = 0
        self._due = False

    def settle(self, number: int, *, confirmed: bool = True) -> None:
        """Settle `number`; `confirmed` is false if another frame (RETURN) has answered it."""
        self._settled[number] = confirmed
        waiting, settled = self.waiting, self._settled
        while waiting and waiting[0] in settled:
            first = waiting.popleft()
            if settled.pop(first):
                self._reached = first
        if not self._due:
            self._due = True
            self._loop.call_soon(self._send)

    def _send(self) -> None:
        self._due = False
        if self._reached > self._sent:
            self._sent = self._reached
            patience = limits.ACK_LINGER if self._held else 0.0
            self._connection.send(ConfirmFrame(self._kind, self._reached), patience=patience)
        if not self.waiting:
            self._on_idle()


T = TypeVar("T")

_log = get_logger("server")


def when_done(outcome: Awaitable[T], then: Callable[[asyncio.Future[T]], None]) -> None:
    """Call `then` with the future once it is done; immediately if it is done already.

    A refusal must take effect before the next frame is handled.
    """
    future = asyncio.ensure_future(outcome)
    if future.done():
        then(future)
    else:
        future.add_done_callback(then)


def to_refusal(error: BaseException, client: str) -> Refused:
    """Return the error to send to the client. Details of a broker's fault only go to the log."""
    if isinstance(error, Refused):
        return error
    if isinstance(error, JournalFailed):
        return Unavailable(f"the broker's journal has failed: {error}")
    if isinstance(error, CatalogError):
        # Clients must not learn the database's address and user name.
        _log.error("a request failed", client=client, reason=str(error))
        return Unavailable("the broker can't use its catalog for this; its log has the reason")
    _log.error("a request failed", client=client, exc_info=error)
    return InternalError("the broker failed unexpectedly; its log has the reason")


def ignore_outcome(future: asyncio.Future[Any]) -> None:
    """Ignore a future's result in `when_done`, where another future reports the outcome."""
    failure(future)


def failure(future: asyncio.Future[Any]) -> BaseException | None:
    """Return the error of a future that is done, or None."""
    return Unavailable("the broker is stopping") if future.cancelled() else future.exception()
