"""An address at which nothing listens, for tests of a peer that is down.

Its port is reserved for this process, so a test never connects to somebody else's program. The
port differs between workers: keep it out of a test's id.
"""

from __future__ import annotations

from ciphermq.testing.processes import free_port

NOWHERE_PORT = free_port()
NOWHERE = f"127.0.0.1:{NOWHERE_PORT}"
