"""Remembers the routes that a connection has declared, to check received messages against.

A route is an exchange and a routing key. The sender signs the route, but the broker chooses the
queue. A hostile broker could lie about its bindings, so only the application's own declarations
count here. All names are as Kombu uses them, without the application's prefix.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from ciphermq._common.patterns import matches_topic
from ciphermq.protocol.topology import ExchangeType

SHORT_LIVED: Final = "kombu.queues"
"""The exchange through which exclusive and auto-delete queues are reached. Their names at the
broker differ from Kombu's names, so the default exchange can't route to them.
"""

Destination = tuple[str, str]
"""An exchange and a routing key. The exchange "" is the default exchange, whose routing keys are
queue names."""


def without_prefix(signed: Destination, prefix: str) -> Destination | None:
    """Convert the exchange and routing key that a sender has signed to Kombu's names.

    Return None if the route lacks the application's `prefix`.
    """
    exchange, key = signed
    if not (exchange or key).startswith(prefix):
        return None
    if not exchange:
        return "", key.removeprefix(prefix)
    exchange = exchange.removeprefix(prefix)
    return "" if exchange == SHORT_LIVED else exchange, key


class DeclaredRoutes:
    """The exchanges, bindings and dead-letter routes that one connection has declared."""

    def __init__(self) -> None:
        self.exchanges: dict[str, str] = {}
        """The type of each exchange."""
        self.bindings: defaultdict[str, set[Destination]] = defaultdict(set)
        """The bindings of each queue. A binding stays here after an unbind, because its messages
        may still be in the queue."""
        self.dead_letters: dict[str, tuple[str, str | None]] = {}
        """The dead-letter exchange and key of each queue that has them."""

    def leads(self, route: Destination, queue: str) -> bool:
        """Return whether `route` names `queue` directly, or matches one of the queue's bindings."""
        exchange, key = route
        if not exchange:
            return key == queue
        kind = self.exchanges.get(exchange)
        return any(
            kind == ExchangeType.FANOUT
            or (matches_topic(pattern, key) if kind == ExchangeType.TOPIC else pattern == key)
            for bound_to, pattern in self.bindings.get(queue, ())
            if bound_to == exchange
        )

    def dead_letter_sources(self, queue: str, key: str) -> Iterable[str]:
        """Yield the queues whose dead letters go to `queue` if they have the routing key `key`."""
        for source, (exchange, own_key) in self.dead_letters.items():
            if self.leads((exchange, key if own_key is None else own_key), queue):
                yield source
