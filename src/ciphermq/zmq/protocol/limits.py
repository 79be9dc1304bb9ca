"""Limits that several modules of TLS over ZeroMQ share. Sizes are bytes, times are seconds."""

from __future__ import annotations

from typing import Final

from ciphermq._common.limits import KIB, MIB

ZMQ_PACKET: Final = 256 * KIB
"""Approximate size of a ZeroMQ message. At this size encryption costs much more than ZeroMQ's own
queues."""

ZMQ_CHUNK: Final = 256 * KIB
"""Maximum size of one TLS write or read. OpenSSL's buffers for the session grow to this size."""

MAX_ZMQ_FRAME: Final = 4 * MIB
"""A ZeroMQ socket disconnects a peer that sends a larger frame. A long answer to a REQ comes in
several frames."""

MAX_PARTS: Final = 4096
"""Maximum parts of one message."""

MAX_ZMQ_MESSAGE: Final = 64 * MIB
"""Maximum size of a message with all its parts. Both sides hold it in memory as a whole."""

MAX_ZMQ_WAITING: Final = 8 * MIB
"""Bytes that may queue in a socket while the flow-control window is full.

Above this `send` blocks, as ZeroMQ's does at its high-water mark.
"""

ZMQ_COALESCE: Final = 64 * KIB
"""Bytes of small messages that share a TLS write: four full records."""

ZMQ_TAIL_DELAY: Final = 0.001
"""How long a small message waits for others to share its TLS write."""

ZMQ_TAKE: Final = 64
"""ZeroMQ messages read in one batch, before the application gets their content."""

ZMQ_INBOX: Final = 65_536
"""Received messages that may wait for the application. Above this the socket is not read."""

ZMQ_TICK: Final = 0.25
"""How often a socket checks its timeouts."""
