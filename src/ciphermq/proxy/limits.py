"""Limits that several modules of the proxy share. Sizes are bytes, times are seconds."""

from __future__ import annotations

from typing import Final

from ciphermq.limits import KIB

AMQP_FRAME: Final = 128 * KIB
"""The largest frame-max that the proxy offers and accepts. It is RabbitMQ's default."""

AMQP_FIRST_FRAME: Final = 4 * KIB
"""What every broker accepts in a frame before the login (specification section 4.2.3)."""

PROXY_BUFFER: Final = 256 * KIB
"""Bytes of one read. A worker has one such buffer for all sessions."""

PROXY_SMALL_BUFFER: Final = 16 * KIB
"""Bytes of one read while slow sessions hold more than `PROXY_KEPT`."""

PROXY_BROKER_TIMEOUT: Final = 5.0
"""For a broker's Start. After it the proxy tries the next broker."""

PROXY_STALL_TIMEOUT: Final = 60.0
"""For a peer that reads nothing. AMQP's heartbeats find a dead peer sooner."""

MAX_PROXY_FARM: Final = 1024
"""Backends of one farm. All of them are sorted for each session."""

MAX_PROXY_LIMIT: Final = 2**53 - 1
"""The largest number that all JSON readers keep exactly."""

PROXY_BACKLOG: Final = 4096
"""Connections that wait to be accepted, for each socket. It is Linux's default maximum
(net.core.somaxconn)."""

PROXY_SOURCES: Final = 10_000
"""Client machines with statistics of their own in each worker, some 500 bytes each."""

PROXY_VHOSTS: Final = 10_000
"""Virtual hosts with statistics of their own in each worker. Sessions of others count only in the
sums. A worker also remembers for so many where they lead and what their clients may do."""

PROXY_STATISTICS_PERIOD: Final = 1.0
"""Statistics are for one second, as amqpprox's are."""

PROXY_WORKER_KILL: Final = 5.0
"""The supervisor kills a worker that has not ended this long after the drain time."""

PROXY_HANDOVER_DRAIN: Final = 600.0
"""How long the sessions of a replaced proxy can go on before they get Close 320. Consumers rarely
end by themselves, and all of them would reconnect at once."""

PROXY_CONTROL_LINE: Final = 64 * KIB
"""One command. A farm of a thousand backends fits."""

PROXY_CONTROL_TIMEOUT: Final = 10.0
"""For a control client to send its command, or to read a part of the answer."""

PROXY_CONTROL_CLIENTS: Final = 256
"""Connections to the control socket at a time. Further ones wait."""

PROXY_AUTH_TIMEOUT: Final = 8.0
"""For the authentication service's answer: less than `PROXY_ADMISSION_TIMEOUT`, so that the client
gets the reason."""

PROXY_NAME_TIMEOUT: Final = 1.0
"""How long a session waits for its client's host name. It has the address otherwise."""

PROXY_NAME_LIFETIME: Final = 300.0
"""How long a host name is cached."""

PROXY_ANSWER_TIMEOUT: Final = 30.0
"""For a worker's answer to the supervisor. Milliseconds are usual."""

MAX_PROXY_NAME: Final = 255
"""Bytes of the name of a virtual host, backend, farm and so on. AMQP's short strings have the same
limit."""
