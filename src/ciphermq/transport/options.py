"""A connection's options; the defaults come from `limits`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from ciphermq._common import limits

FRAME_TIMEOUT: Final = 60.0
"""Maximum time from a frame's first byte to its last. A peer that sends one byte a second is
disconnected."""

HEARTBEAT: Final = 20.0  # limit
"""Silence until a side sends PING. After three times as much it closes the connection."""

WRITE_STALL_TIMEOUT: Final = 60.0
"""A peer that reads nothing for this long is disconnected, and its deliveries return to their
queues."""

WRITE_HIGH_WATER: Final = 4 * limits.MIB  # limit
"""Unsent bytes above which a connection gets no more deliveries. A few batches keep a fast network
busy."""

MAX_UNSENT: Final = 16 * limits.MIB
"""Unsent bytes above which the broker reads nothing more from a client. A request has twenty bytes
and its answer may have a million, so a client that doesn't read could otherwise take any amount of
memory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkOptions:
    """Times in seconds, sizes in bytes. Tests make them short."""

    connect_timeout: float = limits.CONNECT_TIMEOUT
    """The timeout of the name look-up and the TCP connect."""
    handshake_timeout: float = limits.HANDSHAKE_TIMEOUT
    """The timeout of the TLS handshake, and then again of the peer's HELLO."""
    frame_timeout: float = FRAME_TIMEOUT
    heartbeat: float = HEARTBEAT
    write_stall_timeout: float = WRITE_STALL_TIMEOUT
    linger: float = limits.LINGER
    write_high_water: int = WRITE_HIGH_WATER
    max_unsent: int = MAX_UNSENT
    tls_records: int = limits.TLS_RECORDS_BEFORE_RECONNECT
    """Records in one direction after which the connection should be replaced."""

    @property
    def tick(self) -> float:
        """Seconds between checks of the timeouts: at most a quarter of the shortest one."""
        times = (self.handshake_timeout, self.frame_timeout, self.heartbeat)
        return min(*times, self.write_stall_timeout) / 4
