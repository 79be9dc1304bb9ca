"""A connection's options; the defaults come from `limits`."""

from __future__ import annotations

from dataclasses import dataclass

from ciphermq._common import limits


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkOptions:
    """Times in seconds, sizes in bytes. Tests make them short."""

    connect_timeout: float = limits.CONNECT_TIMEOUT
    """For the name look-up and TCP."""
    handshake_timeout: float = limits.HANDSHAKE_TIMEOUT
    """For TLS, and then again for the peer's HELLO."""
    frame_timeout: float = limits.FRAME_TIMEOUT
    heartbeat: float = limits.HEARTBEAT
    write_stall_timeout: float = limits.WRITE_STALL_TIMEOUT
    linger: float = limits.LINGER
    write_high_water: int = limits.WRITE_HIGH_WATER
    most_untaken: int = limits.MAX_UNTAKEN
    tls_records: int = limits.TLS_RECORDS_BEFORE_RECONNECT
    """Records in one direction after which the connection should be replaced."""

    @property
    def tick(self) -> float:
        """Seconds between checks of the timeouts: at most a quarter of the shortest one."""
        times = (self.handshake_timeout, self.frame_timeout, self.heartbeat)
        return min(*times, self.write_stall_timeout) / 4
