"""Limits that several modules of the migration share. Times are seconds."""

from __future__ import annotations

from typing import Final

MOVE_CONNECT_TIMEOUT: Final = 30.0
"""Timeout for connecting to a broker, which may still be starting."""

MOVE_ANSWER_TIMEOUT: Final = 60.0
"""Timeout for one answer from a RabbitMQ management API or from the proxy.

It is long because importing 10,000 queues takes 20 s.
"""

MOVE_PREFETCH: Final = 1000
"""The most messages of one queue that are on their way from the source to the target.

A message is on its way until the target has confirmed it. RabbitMQ sends confirms at least every 25
ms, so this limit allows 40,000 messages a second for each queue. If the move or either broker is
killed, up to this many messages of a queue may be duplicated.
"""

MOVE_CLOSE_TIMEOUT: Final = 15.0
"""How long clients may take to answer their Close before the proxy disconnects them."""

MOVE_QUIET_TIMEOUT: Final = 60.0
"""How long a broker may take to notice that its connections have ended."""
