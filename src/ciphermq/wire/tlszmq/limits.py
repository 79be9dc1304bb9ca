"""Limits that several modules of TLS over ZeroMQ share. Sizes are bytes, times are seconds."""

from __future__ import annotations

from typing import Final

from ciphermq.limits import KIB, MIB

ZMQ_PACKET: Final = 256 * KIB
"""Bytes of a ZeroMQ message, about. At this size encryption costs much more than ZeroMQ's own
queues."""

ZMQ_PIECE: Final = 256 * KIB
"""Bytes of one TLS write or read. OpenSSL's memory for the session grows to as much."""

MAX_ZMQ_FRAME: Final = 4 * MIB
"""A ZeroMQ socket disconnects a peer that sends a larger frame. A long answer to a REQ comes in
several frames."""

MAX_PARTS: Final = 4096
"""Parts of one message."""

MAX_ZMQ_MESSAGE: Final = 64 * MIB
"""All parts of one message. Both sides have it in memory as a whole."""

MAX_ZMQ_WAITING: Final = 8 * MIB
"""Bytes that wait in a socket because the window is full. Above it `send` blocks, as ZeroMQ's does
at its high-water mark."""

ZMQ_COALESCE: Final = 64 * KIB
"""Small messages that share a TLS write: four full records."""

ZMQ_TAIL_DELAY: Final = 0.001
"""How long a small message waits for others to share its TLS write."""

ZMQ_TAKE: Final = 64
"""ZeroMQ messages that are read at a time, before the application gets their content."""

ZMQ_INBOX: Final = 65_536
"""Messages that wait for an asyncio application. Above it the socket is not read."""

ZMQ_TICK: Final = 0.25
"""How often a socket checks its time-outs."""
