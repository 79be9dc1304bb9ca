"""Decides when to send a heartbeat, and when a silent peer counts as dead.

Each `now` is a time in seconds, from any monotonic clock.
"""

from __future__ import annotations

from typing import Final

from ciphermq.errors import ConnectionLost, TransportError, WaitTimeout
from ciphermq.transport.options import LinkOptions

SILENT_HEARTBEATS: Final = 3
"""A peer counts as dead when it has sent nothing for this many heartbeat intervals."""

ASKED_AFTER: Final = 0.25
"""While an answer is awaited, a PING is sent after this many heartbeat intervals of silence."""

UNANSWERED_HEARTBEATS: Final = 1.3
"""While an answer is awaited, the peer counts as dead after this many silent heartbeat intervals.

The value must be above 1. A peer that has stopped reading because its disk is too slow does not
answer PINGs, but it sends a PING of its own after one interval.
"""


class Keepalive:
    """Decides when a silent peer gets a PING, and when the connection ends."""

    def __init__(self, options: LinkOptions, peer: str, now: float) -> None:
        self._options = options
        self._peer = peer
        self._opened = now
        self._received_at = now
        self._pinged = now
        self._frame_since: float | None = None
        self._sent = 0
        self._sent_at = now
        self._reading = True
        self._owed_since: float | None = None
        self._due = now + options.tick

    def received_data(self, now: float, *, frames: bool, mid_frame: bool) -> None:
        """Record that bytes have arrived.

        `frames` says whether they completed any frame, and `mid_frame` whether they left a frame
        incomplete.
        """
        self._received_at = now
        if not mid_frame:
            self._frame_since = None
        elif frames or self._frame_since is None:
            self._frame_since = now

    def reading(self, now: float, *, on: bool) -> None:
        """Record that this side has stopped or resumed reading.

        While this side is not reading, the peer's silence doesn't count.
        """
        self._reading = on
        if on:
            self._received_at = now
            self._frame_since = now if self._frame_since is not None else None

    def owed(self, now: float, *, answers: bool) -> None:
        """Record whether this side is waiting for `answers`. If so, the peer times out sooner."""
        if not answers:
            self._owed_since = None
        elif self._owed_since is None:
            self._owed_since = now

    def ping_due(self, now: float) -> bool:
        """Return whether to send a PING now. If so, the caller must send it."""
        interval, received_data = self._options.heartbeat, self._received_at
        if self._owed_since is not None:
            interval, received_data = interval * ASKED_AFTER, max(received_data, self._owed_since)
        # If this side has stopped reading, it receives nothing, so it sends PINGs as if the peer
        # were silent. That is intended: the PINGs tell the peer that this side is alive.
        if now - received_data < interval or now - self._pinged < interval:
            return False
        self._pinged = now
        return True

    def check(
        self, now: float, *, hello_received: bool, sent: int, unsent: int
    ) -> TransportError | None:
        """Return the error that must end the connection now, or None if no timeout has passed.

        Call this about every `options.tick` seconds. `sent` is the number of bytes sent so far, and
        `unsent` the number that wait to be sent.
        """
        self._allow_for_delay(now)
        if sent != self._sent or not unsent:
            self._sent, self._sent_at = sent, now
        options, peer = self._options, self._peer
        if not hello_received and now - self._opened > options.handshake_timeout:
            return WaitTimeout(f"{peer} sent no HELLO within {options.handshake_timeout:g} s")
        if now - self._sent_at > options.write_stall_timeout:
            return WaitTimeout(
                f"{peer} read none of the {unsent} bytes that wait for it within "
                f"{options.write_stall_timeout:g} s"
            )
        if not self._reading:
            return None
        if self._frame_since is not None and now - self._frame_since > options.frame_timeout:
            return WaitTimeout(
                f"{peer} began a frame and did not end it within {options.frame_timeout:g} s"
            )
        silence = SILENT_HEARTBEATS * options.heartbeat
        if now - self._received_at > silence:
            return ConnectionLost(f"{peer} has been silent for {silence:g} s")
        silence = UNANSWERED_HEARTBEATS * options.heartbeat
        if (
            self._owed_since is not None
            and now - max(self._received_at, self._owed_since) > silence
        ):
            return ConnectionLost(f"{peer} has answered nothing for {silence:g} s")
        return None

    def _allow_for_delay(self, now: float) -> None:
        """Move all recorded times forward by the delay, if this check runs late.

        If the event loop was blocked or the machine slept, this side has not read what the peer
        sent. That time must not count as the peer's silence.
        """
        late = now - self._due
        self._due = now + self._options.tick
        if late <= self._options.tick:
            return
        self._opened = min(now, self._opened + late)
        self._received_at = min(now, self._received_at + late)
        self._sent_at = min(now, self._sent_at + late)
        if self._owed_since is not None:
            self._owed_since = min(now, self._owed_since + late)
        if self._frame_since is not None:
            self._frame_since = min(now, self._frame_since + late)
