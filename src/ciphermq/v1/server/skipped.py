"""Redelivers the messages that a 1.4.0 receiver has discarded.

A 1.4.0 receiver acks a message and then reads until it finds the confirmation, discarding all
messages that were pushed in between. So it would take one message of a backlog and then wait for
ever. Later receivers ack every message that they read. The protocol doesn't reveal the version, so
the broker watches the behaviour: a 1.4.0 receiver falls silent after a confirmation, although more
messages were pushed. The broker then redelivers the next message, and the receiver's answer
decides:

- If it acks that message at once, it had discarded the message and all that were pushed with it.
  These are redelivered too, each as soon as the previous one is confirmed.
- If it acks late, acks another message, or acks before its last ack was confirmed, it reads all
  messages. Nothing more is redelivered on this connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

SILENCE: Final = 2.0
"""Seconds without an ack after which the broker suspects that a receiver has discarded messages."""
PROMPT: Final = 1.0
"""Seconds within which a 1.4.0 receiver acks a redelivered message. It needs only milliseconds."""


class V1SkippedMessages:
    """Detects a receiver of version 1.4.0 on one connection, and redelivers what it discards.

    While such a receiver waits for the confirmation of an ack, it discards all pushed messages.
    Messages are numbered in the order in which they were pushed.
    """

    def __init__(self, next_after: Callable[[int, int], int | None]) -> None:
        """Start watching a connection.

        ``next_after(above, most)`` must redeliver the first unacked message numbered after `above`
        and up to `most`. It returns that message's number, or None if there is none.
        """
        self._next_after = next_after
        self._reads_all = False
        """Whether the receiver is known not to discard messages. Once true, this stays true.
        """
        self._discards = False
        """Whether the receiver behaves like version 1.4.0, which discards the messages that arrive
        while it waits for an ack's confirmation.
        """
        self._read = 0
        """The number up to which the client has read all messages, or they were redelivered."""
        self._at_risk = 0
        """The number of the last message pushed before the latest confirmation. The receiver may
        have discarded the messages up to this one."""
        self._awaits_confirmation = False
        """Whether the receiver has sent an ack that the broker has not confirmed yet."""
        self._redelivered_at: float | None = None
        """When the latest redelivery was made, or None if an ack has come since."""
        self._acked_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def acked(self, number: int | None) -> None:
        """Record an ack, and infer from it whether the receiver discards messages.

        `number` is the acked message's sequence number, or None if the client doesn't hold the
        message.
        """
        if self._reads_all:
            return
        now = asyncio.get_running_loop().time()
        redelivered_at, self._redelivered_at = self._redelivered_at, None
        if self._awaits_confirmation:
            self._reads_all = True
        elif redelivered_at is not None and number is not None and number > self._at_risk:
            self._discards = now - redelivered_at <= PROMPT
            self._reads_all = not self._discards
        elif number is None or number <= self._at_risk:
            self._reads_all = True
        elif self._read >= self._at_risk:
            # While a sender is running, the receiver can ack a new message after it has discarded
            # older ones. Those must still be redelivered, so advance only if none are at risk.
            self._read = number
        self._acked_at, self._awaits_confirmation = now, True
        if self._reads_all:
            self.end()

    def confirmed(self, pushed: int) -> None:
        """Record that an ack was confirmed. `pushed` is the number of the newest pushed message."""
        if self._reads_all:
            return
        self._at_risk, self._awaits_confirmation = pushed, False
        if self._discards:
            self._redeliver_next()
        elif self._timer is None and pushed > self._read:
            self._schedule_check(SILENCE)

    def end(self) -> None:
        """Stop checking: the connection has ended, or the receiver reads all messages."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule_check(self, seconds: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(seconds, self._check_silence)

    def _check_silence(self) -> None:
        self._timer = None
        silent = asyncio.get_running_loop().time() - self._acked_at
        if silent < SILENCE:
            self._schedule_check(SILENCE - silent)
        elif self._redelivered_at is not None and not self._discards:
            self._reads_all = True
        else:
            # The receiver is silent, so redeliver the next message. If the receiver is known to
            # discard messages, do that even if the previous redelivery got no ack. It never acks a
            # message that it can't decrypt, and that message must not hold up the others.
            self._redeliver_next()

    def _redeliver_next(self) -> None:
        found = self._next_after(self._read, self._at_risk)
        if found is not None:
            self._read = found
            self._redelivered_at = asyncio.get_running_loop().time()
            if self._timer is None:
                self._schedule_check(SILENCE)
