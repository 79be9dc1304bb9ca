"""Checks names and binding patterns against the stricter rules that apply in a cluster."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from ciphermq.errors import BadRequest, ResourceLimit
from ciphermq.protocol.topology import Binding, ExchangeSpec, ExchangeType, QueueSpec

RESERVED: Final = "ciphermq."
"""The prefix of the names that the servers reserve for their own queues and exchanges."""
BUILT_IN: Final = frozenset({"amq.direct", "amq.fanout", "amq.topic"})
"""Those of RabbitMQ's built-in exchanges that clients may declare. Every virtual host has them, and
RabbitMQ never deletes them.
"""

# RabbitMQ itself accepts any UTF-8 in a name, but the AMQP library accepts only these characters.
_FORBIDDEN: Final = re.compile(r"[^A-Za-z0-9 _.:@#,/+-]")
_MAX_EXCHANGE_NAME: Final = 127
_MAX_HASHES: Final = 2
"""The most ``#`` wildcards in a new binding's topic pattern. RabbitMQ 4.3 refuses more, because
each one multiplies the work of matching a routing key. With an earlier RabbitMQ, such a binding
would work only until it had to be restored after an upgrade.
"""
_MAX_WORDS: Final = 16
_MAX_LISTED: Final = 120_000
"""The most bytes of queue names that one AMQP message's header may list. RabbitMQ closes the
connection if a header exceeds its ``frame_max``, which is 128 KiB by default.
"""
_LIST_OVERHEAD: Final = 5
"""Bytes that AMQP adds to each name in a list."""


def check_declaration(spec: QueueSpec | ExchangeSpec) -> None:
    """Raise `BadRequest` for a name that a queue or an exchange can't have in a cluster."""
    name, is_exchange = spec.name, isinstance(spec, ExchangeSpec)
    if name.startswith(RESERVED):
        raise BadRequest(f"{name!r} can't be declared: {RESERVED}… is for the servers themselves")
    if name.startswith("amq.") and not (is_exchange and name in BUILT_IN):
        raise BadRequest(f"{name!r} can't be declared: amq.… is reserved by RabbitMQ")
    if found := _FORBIDDEN.search(name):
        raise BadRequest(
            f"{name[:80]!r} can't be declared, because of its {found[0]!r}: in a cluster, names "
            "have only letters of a to z or A to Z, digits, spaces and - _ . : @ # , / +"
        )
    if is_exchange and len(name) > _MAX_EXCHANGE_NAME:
        raise BadRequest(
            f"{name[:40]!r}… can't be declared: in a cluster, the name of an exchange has "
            f"{_MAX_EXCHANGE_NAME} characters at most, not {len(name)}"
        )


def check_pattern(binding: Binding, exchange: ExchangeSpec) -> None:
    """Raise `BadRequest` for a topic pattern with more wildcards than RabbitMQ allows."""
    hashes = binding.routing_key.split(".").count("#")
    if exchange.type is ExchangeType.TOPIC and hashes > _MAX_HASHES:
        raise BadRequest(
            f"the pattern {binding.routing_key!r} has {hashes} words '#'; in a cluster, "
            f"{_MAX_HASHES} at most are allowed"
        )


def is_costly(exchange: ExchangeSpec | None, key: str) -> bool:
    """Return whether `key` has so many words that a topic exchange could be slow to route it.

    For such a routing key, the server matches the bindings itself, and lists the resulting queues
    in the AMQP message.
    """
    is_topic = exchange is not None and exchange.type is ExchangeType.TOPIC
    return is_topic and key.count(".") >= _MAX_WORDS


def check_listed(queues: Sequence[str]) -> None:
    """Raise `ResourceLimit` if the names of a batch's queues don't fit into an AMQP header."""
    size = sum(map(len, queues)) + _LIST_OVERHEAD * len(queues)
    if size > _MAX_LISTED:
        raise ResourceLimit(
            f"the names of this batch's {len(queues)} queues need {size} bytes; in a cluster, "
            f"{_MAX_LISTED} at most are allowed for a delayed batch, a large payload, or a routing "
            f"key of over {_MAX_WORDS} words. Bind fewer queues, or give them shorter names"
        )
