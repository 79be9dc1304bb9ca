"""Delays a message's ack until the broker has stored the receipt for that message.

A receipt tells the sender's Outbox that its message was handled. If the ack went first and the
receiver died before sending the receipt, the message would be gone from the queue, and later
messages with the same ordering key would wait until the sender resends it. An unacked message is
instead redelivered at once, and the receiver sends a receipt for the duplicate.

Only the ACK frame is delayed. The consumer already treats the message as done, and has allowed the
broker to send another in its place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

AckGate = Callable[[], asyncio.Future[None] | None]
"""A function that returns the future that an ack must wait for, or None if it need not wait."""


class _Group(NamedTuple):
    """The acks that wait for one receipt."""

    timer: asyncio.TimerHandle
    sends: list[Callable[[], None]]


class WithheldAcks:
    """The acks on one connection that wait until the broker has stored a receipt."""

    def __init__(self) -> None:
        self._groups: dict[asyncio.Future[None], _Group] = {}

    def __bool__(self) -> bool:
        return bool(self._groups)

    def add(self, send: Callable[[], None], until: asyncio.Future[None], timeout: float) -> None:
        """Call `send` when `until` is done.

        The wait ends at the latest `timeout` seconds after the first `add` for the same future.
        """
        if until not in self._groups:
            timer = until.get_loop().call_later(timeout, self._release, until)
            self._groups[until] = _Group(timer, [])
            until.add_done_callback(self._release)
        self._groups[until].sends.append(send)

    def flush(self) -> None:
        """Send all withheld acks now, for example before the broker requeues their messages."""
        for until in list(self._groups):
            self._release(until)

    def _release(self, until: asyncio.Future[None]) -> None:
        if (group := self._groups.pop(until, None)) is not None:
            group.timer.cancel()
            for send in group.sends:
                send()
