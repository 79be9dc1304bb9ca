"""Fits the number of connections to the process's limit of open files.

If the journal gets no descriptor for its next segment, the broker stops. So connections are
refused before the last descriptors are used up.
"""

from __future__ import annotations

import resource
from typing import Final

from ciphermq._common import limits
from ciphermq._common.telemetry import get_logger

DESCRIPTOR_RESERVE: Final = 160  # limit
"""File descriptors that are reserved for other uses than connections. They are for the journal's
segments (up to 64 for reading, and those being written), the catalog, logs, listening sockets, and
connections that are being refused.
"""

_MAX_OPEN_FILES: Final = 1 << 20
"""Linux's default for the highest limit that a process can have."""

_log = get_logger("server")


def connections_possible(wanted: int) -> int:
    """Raise the limit of open files for `wanted` connections; return how many are possible.

    Logs a warning if that is fewer than `wanted`.
    """
    reserve = DESCRIPTOR_RESERVE + limits.HTTP_CONNECTIONS
    needed = wanted + reserve
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < needed:
        most = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
        soft = _raise_open_files(soft, most, hard)
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return wanted
    possible = max(1, soft - reserve, soft // 4)
    _log.warning(
        f"{possible} connections are possible, not server.max_connections = {wanted}: this process "
        f"may have {soft} open files; raise that limit (ulimit -Hn, or LimitNOFILE of systemd)"
    )
    return min(possible, wanted)


def allow_all_open_files() -> None:
    """Raise the limit of open files as far as allowed.

    This is for a broker that listens for ZeroMQ, and so can't know how many descriptors it needs.
    libzmq accepts connections by itself, and the broker can neither count nor refuse those that
    stay silent.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY:
        _raise_open_files(soft, _MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else hard, hard)


def _raise_open_files(soft: int, wanted: int, hard: int) -> int:
    """Raise the soft limit of open files towards `wanted`; return the new limit.

    macOS reports no hard limit, but refuses values above an internal maximum. So the value is
    halved until it is accepted.
    """
    while wanted > soft:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (ValueError, OSError):
            wanted //= 2
        else:
            return wanted
    return soft
