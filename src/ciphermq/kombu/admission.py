"""Decides which messages an application accepts. Other messages are logged and dead-lettered.

A signature proves who sent a message, by which route, and when. But a hostile broker could still
deliver the message from another queue, or replay it much later. So a consumer checks the sender,
the route and the age. The broker is told only a code for the refusal, because a text could quote
the sealed content.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq.client.receiving import settlements
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.runs import UnsealedBatch
from ciphermq.errors import MalformedBatch
from ciphermq.kombu import celery_hooks
from ciphermq.kombu.connection import ConnectionSettings
from ciphermq.kombu.payload import decode_head, eta_of
from ciphermq.kombu.routes import DeclaredRoutes, Destination, without_prefix
from ciphermq.protocol.ids import DEAD_PREFIX, is_client_id

_ANYBODY: Final = "*"

_SENDER: Final = "sender-refused"
_ROUTE: Final = "route-not-allowed"
_AGE: Final = "too-old"
_FORMAT: Final = "rejected"
_EXPLANATIONS: Final = {
    _SENDER: "its sender is not among the application's senders",
    _ROUTE: "it was sent to another application or queue. If it belongs here, declare its binding, "
    "or name its queue in `dead_letters_from`, and redrive the dead letter",
    _AGE: "it is older than the maximum age",
    _FORMAT: "it was not sent by Kombu",
}

_log = get_logger("client.kombu")


class AdmittedMessage(NamedTuple):
    """A message that has passed all checks, with its decoded Kombu headers and properties."""

    message: Message
    head: dict[str, Any]
    """The Kombu message without its body."""


class MessageAdmission:
    """Checks the messages of one queue, in the client's thread."""

    def __init__(
        self, settings: ConnectionSettings, client: str, routes: DeclaredRoutes, queue: str
    ) -> None:
        """Prepare the checks. `queue` is Kombu's name of the queue, and `client` is our own id."""
        self._settings = settings
        self._client = client
        self._routes = routes
        self._queue = queue
        self._senders: Sequence[str] | None = settings.senders or (client, *settings.to)
        """The names of the accepted senders, or None if this class accepts any sender. It is None
        if the setting `senders` has patterns, which the client matches itself.
        """
        # The CipherMQ client also checks routes, but it knows neither Kombu's queue names nor
        # Kombu's bindings. So we tell the client to allow all routes, and check them in
        # `_is_route_allowed`.
        self.client_options: dict[str, Any] = {
            "routes": ["queue:*", "exchange:*"],
            "max_size": settings.max_size,
        }
        """The options to pass to `Client.source`."""
        if _ANYBODY in settings.senders:
            self._senders = None
        elif any("*" in name or "/" in name for name in settings.senders):
            self._senders = None
            self.client_options["senders"] = settings.senders

    @property
    def fetch_options(self) -> dict[str, Any]:
        """The options to pass to `Client.fetch`.

        They also name the accepted senders. `fetch` downloads a large payload before it returns, so
        it must refuse other senders itself.
        """
        if self._senders is None:
            return self.client_options
        return {**self.client_options, "senders": [*filter(is_client_id, self._senders)]}

    def from_senders(self, arrivals: Sequence[UnsealedBatch]) -> list[UnsealedBatch]:
        """Return the batches from accepted senders, and dead-letter the others.

        This runs before any large payload is downloaded.
        """
        accepted = []
        for arrival in arrivals:
            if self._is_sender(arrival.origin.sender):
                accepted.append(arrival)
            else:
                self._log_refusal(_SENDER, arrival.origin.sender)
                arrival.delivery.nack(arrival.live, requeue=False, reason=_SENDER, detail="")
        return accepted

    def accept(self, message: Message) -> AdmittedMessage | None:
        """Return the message with its decoded Kombu properties, or reject it and return None."""
        if not self._is_sender(message.sender):
            reason = _SENDER
        else:
            try:
                head = decode_head(message)
            except MalformedBatch:
                reason = _FORMAT
            else:
                if not self._is_route_allowed(message, head):
                    reason = _ROUTE
                elif self._is_too_old(message, head):
                    reason = _AGE
                else:
                    return AdmittedMessage(message, head)
        self._log_refusal(reason, message.sender)
        # A receipt would speak for the queue that the message was signed for, which may be another.
        refusal = settlements.reject(reason)._replace(receipt=False)
        refusal.apply(message.settling, message.bits)
        return None

    def _log_refusal(self, reason: str, sender: str | None) -> None:
        _log.warning(
            f"a message was refused, since {_EXPLANATIONS[reason]}",
            queue=self._queue,
            sender=sender,
            code=reason,
        )

    def _is_sender(self, sender: str | None) -> bool:
        return sender is not None and (self._senders is None or sender in self._senders)

    def _is_route_allowed(self, message: Message, head: dict[str, Any]) -> bool:
        signed = (message.exchange, message.routing_key)
        # 1. Accept any route if the message comes from a dead-letter queue. Also accept a message
        # without exchange and routing key if it comes from the queue that is named after this
        # client.
        if message.queue.startswith(DEAD_PREFIX) or (
            signed == ("", "") and message.queue == self._client
        ):
            return True
        # 2. Require that the route begins with this application's prefix. Otherwise a broker could
        # deliver a task for "staging" to a worker of "production". Then accept any route that this
        # program has declared.
        route = without_prefix(signed, self._settings.prefix)
        if route is None:
            return False
        if self._is_declared(route):
            return True
        if self._settings.strict_routes:
            return False
        # 3. A matching prefix doesn't prove that the message is for this application: "shop" is
        # also the start of "shop.eu", and the empty prefix matches everything. The sender's Kombu
        # properties repeat the route without the sender's own prefix. So require that they match
        # what is left after removing our prefix.
        named = head["properties"].get("delivery_info") or {}
        if (named.get("exchange", route[0]), named.get("routing_key", route[1])) != route:
            return False
        # 4. Accept any exchange, whose binding an operator may have created. An honest broker
        # delivers a message that was sent directly to another queue only as a dead letter.
        return bool(route[0]) or message.dead is not None

    def _is_declared(self, route: Destination) -> bool:
        routes, queue = self._routes, self._queue
        if routes.leads(route, queue):
            return True
        sources = (*self._settings.dead_letters_from, *routes.dead_letter_sources(queue, route[1]))
        return any(routes.leads(route, source) for source in sources)

    def _is_too_old(self, message: Message, head: dict[str, Any]) -> bool:
        max_age, since_ms = self._settings.max_age, message.sent_ms
        if celery_hooks.is_control(self._queue) or celery_hooks.is_control(message.exchange):
            # Control commands always have a maximum age, or a broker could replay last week's
            # `shutdown` or `revoke`.
            max_age = self._settings.control_max_age
        elif max_age is not None and (eta := eta_of(head)) is not None:
            since_ms = max(since_ms, int(eta.timestamp() * 1000))
        return max_age is not None and now_ms() - since_ms > max_age * 1000
