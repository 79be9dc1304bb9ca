"""Applies one virtual host's encryption rules to publishes and to consumers.

A publish rule says who can decrypt the messages sent to an exchange and routing key. A consume rule
says which messages the consumers of a queue accept.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

from ciphermq._common.patterns import matches, matches_topic
from ciphermq._common.telemetry import get_logger
from ciphermq.amqp import format as amqp_format
from ciphermq.amqp import property_list
from ciphermq.amqp.directory import Directory
from ciphermq.amqp.opener import AmqpOpener
from ciphermq.amqp.sealer import AmqpSealer
from ciphermq.errors import (
    AccessRefused,
    BatchError,
    BatchFromTheFuture,
    CipherMQError,
    NoPublishRule,
)
from ciphermq.proxy import limits
from ciphermq.proxy.model import ConsumeRule, PublishRule
from ciphermq.proxy.sealing import frames

SERVER_NAMED: Final = amqp_format.SERVER_NAMED.encode()
_RESERVED: Final = "amq."
"""No client may declare a queue with this prefix."""
_REFUSED: Final = ".refused"

_log = get_logger("proxy.sealing")


def is_local_fault(error: CipherMQError) -> bool:
    """Return whether `error` may be this machine's fault, so that the message should wait."""
    if isinstance(error, BatchFromTheFuture):
        return error.may_open_later
    return not isinstance(error, BatchError)


class QueueRule:
    """A consume rule as applied to one queue: it decrypts and counts that queue's messages."""

    def __init__(self, rule: ConsumeRule, queue: str, directory: Directory) -> None:
        self.vhost = rule.vhost
        self.queue = queue
        self.opener = AmqpOpener(
            directory.identity,
            rules=rule.rules,
            senders=rule.senders,
            keys=directory,
            vhost=rule.vhost,
            other_vhosts=rule.other_vhosts,
            queue=queue,
            required=rule.requires_seals,
            signed=rule.signed,
            unchanged=rule.unchanged,
            max_age=rule.max_age or None,
        )
        stem = queue.encode()[: limits.MAX_PROXY_NAME - len(_REFUSED)].decode(errors="ignore")
        refused = rule.refused or stem + _REFUSED
        self.refused_queue = None if refused.startswith(_RESERVED) else refused
        """The queue to which messages that fail verification are moved, or None to reject them.

        It is None if the name would begin with "amq.", which no client may declare. That happens
        for a queue that RabbitMQ has named, and such a queue ends with its consumer anyway.
        """
        self.blocked: Callable[[], object] | None = None
        """A function that opens the message on which a local fault occurred, or None.

        Examples of such faults are a missing private key and a slow clock. New consumers of the
        queue are refused until `try_again` finds that the fault is gone.
        """
        self.opened = 0
        self.plain = 0
        self.refused: Counter[str] = Counter()
        """Counts of refused messages, by error code."""

    def note_refused(self, refusal: BatchError) -> None:
        """Count a message that has failed verification.

        For each error code, the first such message is logged, then the tenth, the hundredth and so
        on.
        """
        self.refused[refusal.code] += 1
        count = self.refused[refusal.code]
        if str(count).strip("0") == "1":
            _log.warning(
                "messages were refused",
                vhost=self.vhost,
                queue=self.queue,
                count=count,
                moved_to=self.refused_queue,
                reason=str(refusal),
            )

    def try_again(self) -> None:
        """Check whether the local fault that stopped a consumer, such as a missing key, is gone.

        To find out, this method tries again to verify the message on which the fault occurred.
        Raises the errors of `AmqpOpener.open` if the fault remains.
        """
        if (open_message := self.blocked) is not None:
            try:
                open_message()
            except BatchError as error:
                # If the local fault is gone, the message itself is invalid. When the message is
                # redelivered, it will be moved to the queue for refused messages.
                if is_local_fault(error):
                    raise
            self.blocked = None


MAX_PROXY_ROUTES: Final = 4096
"""The size of each cache in which the proxy looks up encryption rules.

One cache is by exchange and routing key, and the other by queue.
"""


class VhostRules:
    """The encryption rules of one virtual host, with caches for looking them up."""

    def __init__(
        self,
        vhost: str,
        publish: Iterable[PublishRule],
        consume: Iterable[ConsumeRule],
        directory: Directory,
        open_headers: Iterable[str] = (),
        *,
        strict: bool = True,
    ) -> None:
        """Use these `publish` and `consume` rules, with the keys from `directory`.

        With `strict`, consumers of a queue without a rule are refused, and a publish rule may leave
        messages unencrypted only if it is marked `plain`.
        """
        self.vhost = vhost
        self._strict = strict
        self._publish = tuple(publish)
        self._consume = tuple(consume)
        self._directory = directory
        self._sealers: dict[tuple[str, tuple[str, ...], bool], AmqpSealer] = {}
        self._routes: dict[bytes, AmqpSealer | None] = {}
        self._queues: dict[bytes, QueueRule | None] = {}
        self.open_headers = property_list.WORKING_HEADERS | {name.encode() for name in open_headers}
        """The names of the headers that are also sent unencrypted, for RabbitMQ to use."""

    @property
    def queues(self) -> list[QueueRule]:
        """The rules of the queues from which this worker's clients have consumed."""
        return [rule for rule in self._queues.values() if rule is not None]

    def publish(self, route: bytes) -> AmqpSealer | None:
        """Return the `AmqpSealer` for messages to `route`, or None if they are sent unencrypted.

        `route` is the exchange and routing key as two AMQP short strings. Raises `NoPublishRule`.
        """
        try:
            return self._routes[route]
        except KeyError:
            pass
        exchange, routing_key = amqp_format.split_route(route)
        rule = self._publish_rule(exchange, routing_key)
        if rule is None:
            raise NoPublishRule(
                f"no rule says who can open messages to exchange {exchange!r} with the routing key "
                f"{routing_key!r}: nothing was sent (SEAL PUBLISH adds a rule)"
            )
        if len(self._routes) >= MAX_PROXY_ROUTES:
            self._routes.clear()
        self._routes[route] = sealer = self._sealer(rule)
        return sealer

    def _publish_rule(self, exchange: str, routing_key: str) -> PublishRule | None:
        rules = [rule for rule in self._publish if matches(rule.exchange, exchange)]
        found = next((one for one in rules if matches_topic(one.routing_key, routing_key)), None)
        neutral = amqp_format.without_chosen_part(routing_key)
        if found is None or neutral == routing_key or found.routing_key == routing_key:
            return found
        # The routing key is a queue name or reply address that ends in a part which RabbitMQ has
        # generated. A malicious RabbitMQ could choose an ending that matches a different rule, such
        # as one that doesn't encrypt. So look up the rule again without the generated part, and
        # refuse the message if the result differs.
        meant = next((one for one in rules if matches_topic(one.routing_key, neutral)), None)
        if meant is not found:
            raise NoPublishRule(
                f"nothing was sent: RabbitMQ has chosen the address {routing_key!r}, and the rule "
                f"{found.name!r} would not count for other addresses of its kind"
            )
        return found

    def outer_properties(self, properties: bytes, frame_max: int) -> bytes:
        """Return the part of a message's `properties` that is sent to RabbitMQ unencrypted.

        The result must fit a frame of `frame_max` bytes. Raises `ValueError` for properties that
        can't be sent, or that the receiver could not open.
        """
        if len(properties) > limits.AMQP_FRAME - frames.HEADER_RESERVE:
            raise ValueError("its properties are too long")
        outer = property_list.outside(properties, self.open_headers)
        if len(outer) + frames.HEADER_FRAME > frame_max:
            raise ValueError(f"its readable headers don't fit a frame of {frame_max} bytes")
        return outer

    def consume(self, queue: bytes) -> QueueRule | None:
        """Return a queue's rule, or None if its messages are forwarded unchanged. In strict mode, a
        queue without a rule raises `AccessRefused`.
        """
        try:
            return self._queues[queue]
        except KeyError:
            pass
        name = queue.decode(errors="replace")
        # RabbitMQ generates some queue names, and must not be able to pick a name that selects a
        # more lenient rule. So match patterns against the name without its generated part.
        neutral = amqp_format.without_chosen_part(name) if queue.startswith(SERVER_NAMED) else name
        rule = next(
            (one for one in self._consume if one.queue == name or matches(one.queue, neutral)), None
        )
        if rule is None and self._strict:
            raise AccessRefused(
                f"no rule says what the queue {name!r} accepts (SEAL CONSUME adds one)"
            )
        if len(self._queues) >= MAX_PROXY_ROUTES:
            self._queues.clear()
        found = None if rule is None else QueueRule(rule, name, self._directory)
        self._queues[queue] = found
        return found

    def _sealer(self, rule: PublishRule) -> AmqpSealer | None:
        if not rule.receivers:
            # Strict mode refuses to add such a rule, but the rule may be older than SEAL STRICT ON.
            if self._strict and not rule.plain:
                raise NoPublishRule(
                    f"nothing was sent: the rule {rule.name!r} has no receivers, and is not PLAIN"
                )
            return None
        if rule.signed and self._directory.identity.signer.blocking:
            raise NoPublishRule(
                f"nothing was sent: the rule {rule.name!r} signs each message, and this identity's "
                "key is on a token, which is too slow for that"
            )
        # Cache the sealer by more than the rule's name, because a configuration file can give two
        # rules the same name.
        key = rule.name, rule.receivers, rule.signed
        if key not in self._sealers:
            try:
                self._sealers[key] = AmqpSealer(
                    rule.name,
                    self._directory.identity,
                    rule.receivers,
                    keys=self._directory,
                    vhost=rule.vhost,
                    signed=rule.signed,
                )
            except CipherMQError as error:  # too many receivers, for example
                raise NoPublishRule(
                    f"nothing was sent: the rule {rule.name!r} can't be used: {error}"
                ) from error
        return self._sealers[key]
