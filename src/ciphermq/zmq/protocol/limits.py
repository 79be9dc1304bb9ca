"""Limits that several modules of TLS over ZeroMQ share. Sizes are bytes, times are seconds."""

from __future__ import annotations

from typing import Final

from ciphermq._common.limits import KIB, MIB

ZMQ_PACKET: Final = 256 * KIB
"""The approximate number of bytes to put into one ZeroMQ message. At this size, ZeroMQ's cost for
each message is small beside the cost of encrypting it.
"""

ZMQ_CHUNK: Final = 256 * KIB
"""Maximum size of one TLS write or read. OpenSSL's buffers for the session grow to this size."""

MAX_ZMQ_FRAME: Final = 4 * MIB
"""The largest ZeroMQ frame. A socket disconnects a peer that sends a larger frame, so a long answer
to a REQ is split into several frames.
"""

MAX_PARTS: Final = 4096
"""Maximum parts of one message."""

MAX_ZMQ_MESSAGE: Final = 64 * MIB
"""Maximum size of a message with all its parts. Both sides hold it in memory as a whole."""

MAX_ZMQ_WAITING: Final = 8 * MIB
"""The most bytes that may wait in a socket's send queue while the flow-control window is full.

Above this limit, `send` blocks, as a plain ZeroMQ socket does at its high-water mark.
"""

ZMQ_COALESCE: Final = 64 * KIB
"""Small messages wait briefly so that they can share one TLS write. They are sent without further
waiting once they have this many bytes, the size of four full TLS records.
"""

ZMQ_TAIL_DELAY: Final = 0.001
"""How long a small message waits for others to share its TLS write."""

ZMQ_TAKE: Final = 64
"""The most ZeroMQ messages that a socket reads in one go. The application then gets a chance to
receive them before more are read.
"""

ZMQ_INBOX: Final = 65_536
"""A socket stops reading ahead once this many received messages wait for the application. More may
end up waiting, because one ZeroMQ message can carry many of them.
"""

ZMQ_TICK: Final = 0.25
"""How often a socket checks its timeouts."""
