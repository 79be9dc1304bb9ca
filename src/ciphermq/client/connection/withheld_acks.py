"""Acks that wait for the confirm of a receipt.

If a receiver died between a message's ack and its receipt, the queue would be empty, and the
message's key would wait until the sender tries again. An unacked message is redelivered at once,
and the duplicate gets a receipt.

Only the frame waits. The consumer has settled the message and returned its credit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

AckGate = Callable[[], asyncio.Future[None] | None]
"""Returns what an ack should wait for, or None if it may go now."""


class _Group(NamedTuple):
    """The acks that wait for one receipt."""

    timer: asyncio.TimerHandle
    sends: list[Callable[[], None]]


class WithheldAcks:
    """The waiting acks of one connection."""

    def __init__(self) -> None:
        self._groups: dict[asyncio.Future[None], _Group] = {}

    def __bool__(self) -> bool:
        return bool(self._groups)

    def add(self, send: Callable[[], None], until: asyncio.Future[None], timeout: float) -> None:
        """Call `send` when `until` is done, or `timeout` seconds after its first ack came."""
        if until not in self._groups:
            timer = until.get_loop().call_later(timeout, self._release, until)
            self._groups[until] = _Group(timer, [])
            until.add_done_callback(self._release)
        self._groups[until].sends.append(send)

    def flush(self) -> None:
        """Send all now, before the broker takes their messages back."""
        for until in list(self._groups):
            self._release(until)

    def _release(self, until: asyncio.Future[None]) -> None:
        if (group := self._groups.pop(until, None)) is not None:
            group.timer.cancel()
            for send in group.sends:
                send()
