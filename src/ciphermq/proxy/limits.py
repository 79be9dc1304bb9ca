"""Limits that several modules of the proxy share. Sizes are bytes, times are seconds."""

from __future__ import annotations

from typing import Final

from ciphermq._common.limits import KIB

AMQP_FRAME: Final = 128 * KIB
"""The largest frame-max that the proxy offers and accepts. It is RabbitMQ's default."""

AMQP_FIRST_FRAME: Final = 4 * KIB
"""The frame size that every broker accepts before the login (specification section 4.2.3)."""

PROXY_BUFFER: Final = 256 * KIB
"""Size of the read buffer, which all sessions of a worker share."""

PROXY_SMALL_BUFFER: Final = 16 * KIB
"""The size of a read while a worker is short of memory.

A worker counts as short of memory while its sessions together buffer more than `PROXY_UNSENT_TOTAL`
bytes for slow peers.
"""

PROXY_BROKER_TIMEOUT: Final = 5.0
"""Timeout for a broker's TLS handshake, Start and Tune. The proxy then tries the next broker."""

PROXY_STALL_TIMEOUT: Final = 60.0
"""Timeout for a peer whose machine has stopped answering.

AMQP heartbeats, if they are enabled, may detect a dead peer sooner.
"""

MAX_PROXY_FARM: Final = 1024
"""Maximum backends in a farm. The proxy may have to sort them all for each new session."""

MAX_PROXY_LIMIT: Final = 2**53 - 1
"""Maximum value of a connection or rate limit.

It is the largest integer that all JSON parsers represent exactly.
"""

PROXY_BACKLOG: Final = 4096
"""Listen backlog of each socket. This is Linux's default maximum (net.core.somaxconn)."""

PROXY_SOURCES: Final = 10_000
"""The most client machines for which a worker keeps separate statistics, some 500 bytes each."""

PROXY_VHOSTS: Final = 10_000
"""The most virtual hosts for which a worker keeps separate statistics.

Further virtual hosts count only in the totals. This limit also bounds a worker's caches of routes
and admission rules.
"""

PROXY_STATISTICS_PERIOD: Final = 1.0
"""The default period that each set of statistics covers, as in amqpprox."""

PROXY_WORKER_KILL: Final = 5.0
"""How long the supervisor waits for a worker to exit before killing it.

This wait comes on top of the time in which the worker may close its sessions.
"""

PROXY_HANDOVER_DRAIN: Final = 600.0
"""How long sessions may continue in an old proxy process after a new one has replaced it.

The remaining sessions then get Close 320. Consumers rarely disconnect by themselves, and closing
them all at once would cause a reconnect storm.
"""

PROXY_CONTROL_LINE: Final = 64 * KIB
"""Maximum length of a control command. A farm of a thousand backends fits."""

PROXY_CONTROL_TIMEOUT: Final = 10.0
"""Timeout for a control client to send its command, or to read a part of the answer."""

PROXY_CONTROL_CLIENTS: Final = 256
"""Maximum concurrent connections to the control socket. Further connections wait."""

PROXY_AUTH_TIMEOUT: Final = 8.0
"""Timeout for the authentication service.

It is shorter than `PROXY_ADMISSION_TIMEOUT`, so that the client is told that this service didn't
answer.
"""

PROXY_NAME_TIMEOUT: Final = 1.0
"""Timeout for the reverse DNS lookup of a client. The session then uses the IP address."""

PROXY_NAME_LIFETIME: Final = 300.0
"""How long a host name is cached."""

PROXY_ANSWER_TIMEOUT: Final = 30.0
"""Timeout for a worker's response to the supervisor, which usually takes milliseconds."""

MAX_PROXY_NAME: Final = 255
"""Maximum bytes in the name of a virtual host, backend, farm and so on, as in AMQP's short
strings."""
