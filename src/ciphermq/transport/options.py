"""A connection's options; the defaults come from `limits`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from ciphermq._common import limits

FRAME_TIMEOUT: Final = 60.0
"""The most seconds from a frame's first byte to its last.

The limit disconnects a peer that trickles data, for example one byte a second.
"""

HEARTBEAT: Final = 20.0  # limit
"""How long a side waits without receiving anything before it sends a PING. After three times as
long, it closes the connection.
"""

WRITE_STALL_TIMEOUT: Final = 60.0
"""Seconds after which a peer that reads nothing is disconnected.

The broker then requeues the messages that it had delivered to that peer.
"""

WRITE_HIGH_WATER: Final = 4 * limits.MIB  # limit
"""The broker sends no more deliveries on a connection that has more unsent bytes than this.

The amount is a few batches, which is enough to keep a fast network busy.
"""

MAX_UNSENT: Final = 16 * limits.MIB
"""The broker stops reading from a client while it has more unsent bytes than this for that client.
A request of twenty bytes can have an answer of a million, so a client that doesn't read could
otherwise use any amount of the broker's memory.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkOptions:
    """A connection's timeouts, in seconds, and size limits, in bytes. Tests use smaller values."""

    connect_timeout: float = limits.CONNECT_TIMEOUT
    """The timeout of the name look-up and the TCP connect."""
    handshake_timeout: float = limits.HANDSHAKE_TIMEOUT
    """The timeout of the TLS handshake. The wait for the peer's HELLO then has the same timeout."""
    frame_timeout: float = FRAME_TIMEOUT
    heartbeat: float = HEARTBEAT
    write_stall_timeout: float = WRITE_STALL_TIMEOUT
    linger: float = limits.LINGER
    write_high_water: int = WRITE_HIGH_WATER
    max_unsent: int = MAX_UNSENT
    tls_records: int = limits.TLS_RECORDS_BEFORE_RECONNECT
    """After this many TLS records in one direction, the connection should be replaced."""

    @property
    def tick(self) -> float:
        """The seconds between checks of the timeouts: a quarter of the shortest timeout checked."""
        times = (self.handshake_timeout, self.frame_timeout, self.heartbeat)
        return min(*times, self.write_stall_timeout) / 4
