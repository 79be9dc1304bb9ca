"""The limits that several modules of this extension share. Sizes are bytes, times are seconds."""

from __future__ import annotations

from typing import Final

from ciphermq._common.limits import DAY, MIB

AMQP_REFRESH: Final = 30.0
"""How often a sealing proxy looks for renewed certificates and revocation lists, in seconds."""

AMQP_MAX_AGE: Final = 30 * DAY
"""Older sealed AMQP messages are refused, unless a rule says otherwise."""

AMQP_MESSAGE: Final = 128 * MIB
"""A message that is sealed or opened, which is in memory as a whole. RabbitMQ has the same
limit."""
