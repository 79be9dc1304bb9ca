"""The limits that several modules of this extension share. Sizes are bytes, times are seconds."""

from __future__ import annotations

from typing import Final

from ciphermq._common.limits import DAY, MIB

AMQP_REFRESH: Final = 30.0
"""How often a proxy that encrypts messages looks for renewed certificates, CRLs and group records,
in seconds.
"""

AMQP_MAX_AGE: Final = 30 * DAY
"""The default maximum age of a sealed AMQP message. Older messages are refused."""

AMQP_MESSAGE: Final = 128 * MIB
"""The maximum size of a message that is encrypted or decrypted.

The whole message is held in memory. RabbitMQ 3.8 to 3.13 have the same limit by default.
"""
