"""Lets the kernel detect a peer that has vanished without closing its connection.

After a power cut or a long outage of the network, no packet tells an idle side that its connection
is gone. TCP keepalives make the kernel ask. They are only sent while the peer has acknowledged all
data. Otherwise the kernel retransmits that data, by default for a quarter of an hour.
"""

from __future__ import annotations

import socket
import sys
from contextlib import suppress
from typing import Final

KEEPALIVE_IDLE: Final = 30  # limit
"""How long a connection between a client, a server and PostgreSQL is idle before TCP sends a
keepalive. The 1.x protocol has no heartbeat, so only keepalives reveal a dead peer.
"""

KEEPALIVE_INTERVAL: Final = 10  # limit
"""The time between two TCP keepalives."""

KEEPALIVE_COUNT: Final = 3  # limit
"""How many TCP keepalives may go unanswered before the connection counts as lost."""

SILENCE: Final = KEEPALIVE_IDLE + KEEPALIVE_COUNT * KEEPALIVE_INTERVAL
"""The seconds after which the keepalives end the connection to a silent peer."""

_IDLE_OPTION: Final = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
"""The name of the socket option for the idle time. macOS has its own name for it."""

_INFO_SIZE: Final = 60
_RETRANSMITS, _PROBES = 2, 3
"""Offsets in struct tcp_info (linux/tcp.h) of the count of unacknowledged retransmissions, and of
unanswered probes and keepalives."""
_LAST_SENT, _LAST_HEARD = slice(44, 48), slice(56, 60)
"""Where struct tcp_info has the milliseconds since data was last sent, and since the peer's last
TCP acknowledgement.
"""


def enable(
    sock: socket.socket,
    *,
    idle: int = KEEPALIVE_IDLE,
    interval: int = KEEPALIVE_INTERVAL,
    count: int = KEEPALIVE_COUNT,
) -> None:
    """Switch on TCP keepalives. A value of 0 leaves the system's default, as in libpq."""
    with suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    _set(sock, _IDLE_OPTION, idle)
    _set(sock, "TCP_KEEPINTVL", interval)
    _set(sock, "TCP_KEEPCNT", count)


def limit_retransmissions(sock: socket.socket, seconds: float = SILENCE) -> None:
    """End the connection when data that was sent stays unacknowledged for `seconds`.

    This also ends the connection to a live peer that reads nothing for so long. So don't use it
    where a peer may apply backpressure.
    """
    _set(sock, "TCP_USER_TIMEOUT", round(seconds * 1000))


def is_unresponsive(sock: socket.socket) -> bool:
    """Return whether the peer's machine is failing to answer TCP retransmissions or probes.

    Only Linux tells that, so the result is False on other systems.
    """
    if sys.platform != "linux":
        return False
    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_SIZE)
    # A single unanswered TCP probe proves nothing: Linux answers only two probes a second, and one
    # may get lost.
    if info[_PROBES] > 1:
        return True
    # Retransmissions alone don't prove that the peer is gone. A live machine with a full buffer
    # drops the data too, but still answers with a TCP acknowledgement. So also check that no
    # acknowledgement has arrived since the last send.
    sent, heard = (int.from_bytes(info[at], sys.byteorder) for at in (_LAST_SENT, _LAST_HEARD))
    return bool(info[_RETRANSMITS]) and heard > sent


def _set(sock: socket.socket, option: str, value: int) -> None:
    # Some systems lack an option, a Unix socket has none of them, and macOS refuses to set options
    # once the peer has reset the connection.
    if value and hasattr(socket, option):
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
