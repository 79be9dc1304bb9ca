"""Redelivers what a receiver of 1.4.0 has discarded.

Receivers of 1.4.0 ack a message and then read until they find the confirmation, discarding all
messages pushed in between. Such a receiver would take one message of a backlog and then wait for
ever. Nothing in the protocol distinguishes it from later receivers, which ack as they read; only
its behaviour does: it is silent after a confirmation, although more messages were pushed. Then
the next message is delivered again, and the answer decides:

- an ack at once: the receiver had discarded this message, and all that were pushed with it. They
  are delivered again too, each as soon as the one before it is confirmed;
- an ack later, or one for another message, or before the last one was confirmed: the receiver
  reads all messages. Nothing more is delivered again on this connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

SILENCE: Final = 2.0
"""Seconds without an ack after which a receiver may have discarded messages."""
PROMPT: Final = 1.0
"""Seconds within which a receiver of 1.4.0 acks a discarded message: it needs milliseconds."""


class V1SkippedMessages:
    """Finds the messages that a receiver of 1.4.0 has discarded on one connection. Messages are
    numbered by their push."""

    def __init__(self, next_after: Callable[[int, int], int | None]) -> None:
        """`next_after` delivers again the first unacked message with a number above the first
        argument and up to the second, and returns its number; None if there is none."""
        self._next_after = next_after
        self._reads_all = False
        """Whether the receiver reads all messages; then this stays so."""
        self._discards = False
        """Whether the receiver discards messages, until it shows otherwise."""
        self._read = 0
        """The last message that the client has acked, or that was delivered again."""
        self._at_risk = 0
        """The last message pushed before the last confirmation."""
        self._waits = False
        """Whether a confirmation is outstanding."""
        self._redelivered_at: float | None = None
        """When an unacked message was delivered again."""
        self._heard_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def acked(self, number: int | None) -> None:
        """The client acks the message with this number; None: one that it does not hold."""
        if self._reads_all:
            return
        now = asyncio.get_running_loop().time()
        redelivered_at, self._redelivered_at = self._redelivered_at, None
        if self._waits:
            self._reads_all = True
        elif redelivered_at is not None and number is not None and number > self._at_risk:
            self._discards = now - redelivered_at <= PROMPT
            self._reads_all = not self._discards
        elif number is None or number <= self._at_risk:
            self._reads_all = True
        else:
            self._read = number
        self._heard_at, self._waits = now, True
        if self._reads_all:
            self.end()

    def confirmed(self, pushed: int) -> None:
        """An ack has been confirmed; `pushed` is the newest message's number."""
        if self._reads_all:
            return
        self._at_risk, self._waits = pushed, False
        if self._discards:
            self._redeliver_next()
        elif self._timer is None and pushed > self._read:
            self._check_in(SILENCE)

    def end(self) -> None:
        """Stop checking: the connection has ended, or the receiver reads all messages."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check_in(self, seconds: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(seconds, self._check_silence)

    def _check_silence(self) -> None:
        self._timer = None
        silent = asyncio.get_running_loop().time() - self._heard_at
        if silent < SILENCE:
            self._check_in(SILENCE - silent)
        elif self._redelivered_at is not None and not self._discards:
            self._reads_all = True
        else:
            # A message that can't be read is never acked, and must not hold up the others.
            self._redeliver_next()

    def _redeliver_next(self) -> None:
        found = self._next_after(self._read, self._at_risk)
        if found is not None:
            self._read = found
            self._redelivered_at = asyncio.get_running_loop().time()
            if self._timer is None:
                self._check_in(SILENCE)
