"""Verifies and decrypts messages from RabbitMQ, for one queue's accepted senders and rules.

A *rule* is a label for a kind of message, such as "orders". The publisher puts this label inside
the encryption, and a consumer accepts only the labels that it is configured for. A *data key* is
the symmetric key with which a publisher encrypts many messages. Each message carries that key,
sealed for the receivers.
"""

from __future__ import annotations

import math
import time
from binascii import hexlify
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.quantities import Seconds, to_seconds
from ciphermq.amqp import format as amqp_format
from ciphermq.amqp import property_list
from ciphermq.amqp.directory import Directory, open_directory
from ciphermq.amqp.format import MessageKey
from ciphermq.amqp.limits import AMQP_MAX_AGE
from ciphermq.amqp.sealer import RULE_HEADER, VHOST_HEADER
from ciphermq.crypto.pki.verify import SignerInfo
from ciphermq.crypto.sealing import derivation
from ciphermq.crypto.sealing.open import SessionKeys, VerifiedBatch, verify_batch
from ciphermq.errors import (
    BadSignature,
    BatchError,
    BatchFromTheFuture,
    BatchTooOld,
    CipherMQError,
    MessageMoved,
    NotSealed,
    RevocationListStale,
    RuleNotTaken,
    SenderNotAllowed,
)
from ciphermq.identity.identity import Identity
from ciphermq.protocol import envelope

AMQP_KEY_SPAN: Final = 3600
"""The maximum age in seconds that a sender's AES key may have had when it encrypted a message.

A consumer refuses messages that are dated later, so that a leaked key can't be used to forge new
messages for ever.
"""

AMQP_KNOWN_KEYS: Final = 1024
"""Maximum data keys (senders' AES keys) that a consumer caches for a queue.

Each key takes 2 KiB or more.
"""

AMQP_MAX_AHEAD: Final = 3600
"""How far ahead, in seconds, a genuine message may be dated and still wait in its queue.

Such a message stops its consumer, whose clock may be slow. A message with a later date is refused,
so that one message of a sender with a wrong clock can't hold up a queue for longer.
"""


_SKEW_MS: Final = limits.CLOCK_SKEW * 1000
_SPAN_MS: Final = AMQP_KEY_SPAN * 1000
_MAX_AHEAD_MS: Final = AMQP_MAX_AHEAD * 1000


class ReceivedAmqp(NamedTuple):
    """An opened message from RabbitMQ.

    Attributes:
        body: The body as it was published.
        properties: The properties as they were published, with RabbitMQ's own headers. A sealed
            message also has the headers `x-ciphermq-id` and `x-ciphermq-sender`. Timestamps are
            `datetime`s, and binary headers are `bytearray`s.
        id: An id for deduplication, unique across all senders. Empty if the message was not
            sealed.
        sender: The publisher's client id. Empty if the message was not sealed.
        exchange: The exchange that the publisher named inside the seal. For an unsealed message,
            the exchange that RabbitMQ reported.
        routing_key: The routing key that the publisher named inside the seal. For an unsealed
            message, the routing key that RabbitMQ reported.
    """

    body: bytes
    properties: dict[str, Any]
    """The properties as they were published, with the headers that RabbitMQ adds.

    A sealed message also has CipherMQ's headers ``x-ciphermq-id`` and ``x-ciphermq-sender``.
    """
    id: str
    """The message's id. Only duplicates share it, even across senders.

    It is empty if the message was not sealed.
    """
    sender: str
    """The publisher's client id. Empty if the message was not sealed."""
    exchange: str
    """The exchange that the publisher named inside the encrypted message.

    The same holds for `routing_key`. For an unsealed message, both are what RabbitMQ reported.
    """
    routing_key: str


class OpenedEncoded(NamedTuple):
    """An opened message in AMQP's encoding."""

    content: bytes
    properties: bytes
    route: bytes
    """The exchange and routing key that the sender encrypted, as two AMQP short strings."""


class KnownKey(NamedTuple):
    """A data key (a sender's AES key for many messages) that this opener has accepted."""

    key: MessageKey
    head_size: int
    sender: str
    signer: SignerInfo | None
    """The sender's signing key if messages under this data key are signed, and otherwise None."""
    created_ms: int
    added: bytes
    """Encoded headers that are added to each message that is opened with this key.

    They are ``x-ciphermq-sender`` and the start of ``x-ciphermq-id``. Each message's own number is
    appended to complete its id.
    """


class _KeyCache:
    """The data keys (senders' AES keys) verified under the current CRLs and key records.

    When a CRL or a group's record changes (see `Directory.state`), a new cache object replaces this
    one. A thread that began to verify a key before a revocation then adds that key only to the old
    cache, which is no longer used.
    """

    __slots__ = ("expires", "keys", "last", "state")

    def __init__(self, state: object, expires: float) -> None:
        self.state = state
        self.expires = expires
        self.keys: dict[bytes, KnownKey] = {}
        self.last: tuple[bytes, KnownKey] | None = None


class AmqpOpener:
    """Verifies and decrypts the messages of a RabbitMQ queue, or of several with equal settings.

    A publisher encrypts many messages with one symmetric key. To open the first of these messages,
    the opener needs the identity's private key, and may have to fetch key records. Each further
    message costs only one symmetric decryption. Threads may share an opener.

    Args:
        identity: The consumer's identity, its name, or its directory.
        rules: The rule names to accept. A publisher gives such a name to its `AmqpSealer`.
        senders: The clients and groups that may send the messages.
        keys: Where key records come from: a directory, an `https://` or `http://` address, or a
            broker's URL.
        vhost: The virtual host that the messages were published in.
        required: Refuse messages that are not sealed. With False, RabbitMQ can forge messages.
        signed: Refuse sealed messages without a signature of their own.
        unchanged: By default, messages that were sent directly to a queue other than `queue` are
            refused. False accepts them, as a queue for dead letters must. True also refuses
            messages that RabbitMQ reports with another exchange or routing key than the sealed one.
        max_age: Refuse older messages. None accepts any age.
        queue: The queue that the messages come from. Without it, RabbitMQ could deliver a message
            that was sealed under the same rule for another queue, and the opener wouldn't notice.
        other_vhosts: Further virtual hosts whose messages a shovel or federation brings here.

    Raises:
        IdentityError: The identity can't be loaded.
        UsageError: `keys` is neither a directory nor an address.
    """

    def __init__(
        self,
        identity: Identity | str | Path,
        *,
        rules: str | Iterable[str],
        senders: str | Iterable[str],
        keys: str | Path | Directory,
        vhost: str = "/",
        required: bool = True,
        signed: bool = False,
        unchanged: bool | None = None,
        max_age: Seconds | None = AMQP_MAX_AGE,
        queue: str | None = None,
        other_vhosts: str | Iterable[str] = (),
    ) -> None:
        self.rules = frozenset((rules,) if isinstance(rules, str) else rules)
        self.senders = (senders,) if isinstance(senders, str) else tuple(senders)
        others = (other_vhosts,) if isinstance(other_vhosts, str) else other_vhosts
        self._vhosts = frozenset((vhost, *others))
        self._queue = queue
        self._direct_route = None if queue is None else b"\0" + _route_part(queue)
        self._required = required
        self._signed = signed
        self._unchanged = unchanged
        seconds = to_seconds(max_age)
        self._max_age_ms = None if seconds is None else round(seconds * 1000)
        self._directory = open_directory(identity, keys)
        self._cache = _KeyCache(None, -math.inf)
        self._session_keys = SessionKeys()

    def open(
        self,
        body: bytes,
        properties: Mapping[str, Any] | None = None,
        *,
        exchange: str = "",
        routing_key: str = "",
    ) -> ReceivedAmqp:
        """Verify and open a message that RabbitMQ has delivered.

        If the opener was created with `required=False`, a message that is not sealed is returned
        with an empty `sender`.

        Args:
            body: The delivered body.
            properties: The delivered AMQP properties, by their names.
            exchange: The exchange that RabbitMQ reports.
            routing_key: The routing key that RabbitMQ reports.

        Returns:
            The opened message.

        Raises:
            BatchFromTheFuture: The message is dated more than five minutes ahead. If the error's
                `may_open_later` is true, this machine's clock may be slow. Then stop, and leave the
                queue as it is. Otherwise dead-letter the message.
            BatchError: The message is at fault. Dead-letter it, and don't requeue it.
            ReceiverFault: This machine can't verify the message now. Stop, and leave the queue as
                it is.
            CipherMQError: The source of key records is unavailable. Stop, and leave the queue as it
                is.
        """
        outer = property_list.encode_delivered(properties or {})
        if not amqp_format.is_sealed(body):
            given = property_list.decode(self.take_plain(outer))
            return ReceivedAmqp(body, given, "", "", exchange, routing_key)
        reported = _route_part(exchange) + _route_part(routing_key)
        known, opened = self.open_sealed(body, outer, reported)
        found = property_list.decode(opened.properties)
        return ReceivedAmqp(
            opened.content,
            found,
            found["headers"][property_list.ID.decode()],
            known.sender,
            *amqp_format.split_route(opened.route),
        )

    def open_sealed(
        self, body: bytes, outer: bytes, reported: bytes
    ) -> tuple[KnownKey, OpenedEncoded]:
        """Internal: take all steps to open a sealed body. This may wait, as `learn` does.

        Returns the message's key, and the message in AMQP's encoding. Raises the errors of `open`.
        """
        try:
            known = self.find(body) or self.learn(body)
            return known, self.open_encoded(known, body, outer, reported)
        except BatchFromTheFuture as error:
            error.may_open_later = self._may_open_later(body, outer, reported)
            raise

    def _may_open_later(self, body: bytes, outer: bytes, reported: bytes) -> bool:
        """Return whether a message that is dated in the future should stay in its queue.

        A slow clock makes every message look postdated, and refusing them would empty the queue.
        But the date is checked before the signature, so RabbitMQ could stop a consumer by editing a
        date. We therefore repeat all checks with a wider limit on the date, and discard the result.
        """
        try:
            known = self._accept_key(body, _MAX_AHEAD_MS)
            self.open_encoded(known, body, outer, reported, _MAX_AHEAD_MS)
        except BatchError:
            return False
        except CipherMQError:
            # The date is signed, but this machine has a fault of its own, such as an unavailable
            # token. That fault would stop the consumer at the same message under a right clock too.
            return True
        return True

    # --- the steps, for callers that must not wait ------------------------------------------------

    def take_plain(self, outer: bytes) -> bytes:
        """Internal: accept a message that is not sealed.

        Returns the encoded properties to deliver. Raises `NotSealed`.
        """
        if self._required:
            raise NotSealed(
                "the message is not sealed: seal it at its publisher, or accept plain messages "
                "with required=False, which is OPTIONAL in SEAL CONSUME"
            )
        return property_list.plain(outer)

    def find(self, body: bytes) -> KnownKey | None:
        """Internal: look in the cache for the key that decrypts a message, without waiting.

        Returns the key, or None if `learn` has to check it first. Raises `MalformedBatch`.
        """
        cache = self._cache
        if self._is_stale(cache):
            return None
        if (last := cache.last) is not None and body.startswith(last[0]):
            return last[1]
        head = amqp_format.head_of(body)
        known = cache.keys.get(head)
        if known is not None:
            cache.last = head, known
        return known

    def knows(self, head: bytes, known: KnownKey) -> bool:
        """Internal: check that a data key (a sender's AES key) is still in the cache.

        `known` is the key that `find` returned for a message that begins with the bytes `head`.
        Returns whether `find` would return that key again.
        """
        cache = self._cache
        return not self._is_stale(cache) and cache.keys.get(head) is known

    def times(self, known: KnownKey) -> tuple[int, int]:
        """Internal: compute the range of send times that are acceptable now with the key `known`.

        Returns the earliest and the latest time, in milliseconds since 1970.
        """
        now, created = now_ms(), known.created_ms
        earliest = created - _SKEW_MS
        if self._max_age_ms is not None:
            earliest = max(earliest, now - self._max_age_ms)
        return earliest, min(created + _SPAN_MS, now + _SKEW_MS)

    def check_key_date(self, body: bytes) -> None:
        """Internal: raise `BatchFromTheFuture` if the message's unverified key is dated ahead."""
        batch = amqp_format.key_batch_of(amqp_format.head_of(body))
        if envelope.parse(batch).header.created_ms > now_ms() + _SKEW_MS:
            raise BatchFromTheFuture("the message's key was made after this machine's present time")

    def learn(self, body: bytes) -> KnownKey:
        """Internal: verify and decrypt the key inside a message, and cache it for five minutes.

        The cache expires because certificates, CRLs, records and groups can change. This method may
        wait for key records or a hardware token. Returns the key. Raises `BatchError`,
        `ReceiverFault` or another `CipherMQError`.
        """
        cache = self._cache
        if self._is_stale(cache):
            self._directory.refresh()
            expires = time.monotonic() + limits.KEY_CACHE_LIFETIME
            cache = self._cache = _KeyCache(self._directory.state, expires)
        known = self._accept_key(body, _SKEW_MS)
        while len(cache.keys) >= AMQP_KNOWN_KEYS:
            cache.keys.pop(next(iter(cache.keys)), None)
        cache.keys[amqp_format.head_of(body)] = known
        return known

    @holds_secrets
    def _accept_key(self, body: bytes, ahead_ms: int) -> KnownKey:
        """Verify and decrypt the key inside a message. The key may be dated `ahead_ms` ahead."""
        head = amqp_format.head_of(body)
        signed = amqp_format.is_signed(head)
        if self._signed and not signed:
            raise BadSignature("the message has no signature of its own, which the rule requires")
        batch = amqp_format.key_batch_of(head)
        header = envelope.parse(batch).header
        # Check the message's age and sender before looking for our private key, because a missing
        # private key stops the consumer. Otherwise an unauthorised sender could stop the consumer
        # by sealing a message to a key that this machine lacks.
        self._check_age(header.created_ms + _SPAN_MS, now_ms())
        own_name = self._directory.identity.name
        names = [ref.client for ref in header.receivers]
        candidates = [own_name] if own_name in names else [name for name in names if "/" in name]
        verified = self._verify(batch, candidates[0] if candidates else own_name, ahead_ms)
        if not self._directory.may_send(header.sender, self.senders):
            raise SenderNotAllowed(f"{header.sender!r} may not send to this queue")
        receiver, keyring = self._directory.keyring(header.receivers)
        if receiver != candidates[0]:
            verified = self._verify(batch, receiver, ahead_ms)
        session_key = verified.unwrap(keyring, self._session_keys)
        opened = verified.open(session_key)
        headers = opened.messages.properties(0).headers
        rule, vhost = headers.get(RULE_HEADER, ""), headers.get(VHOST_HEADER, "")
        if rule not in self.rules or vhost not in self._vhosts:
            raise RuleNotTaken(
                f"this queue does not accept the rule {rule!r} from the virtual host {vhost!r}"
            )
        key = amqp_format.derive(batch, session_key)
        added = property_list.text_field(property_list.SENDER, header.sender)
        return KnownKey(
            key,
            len(head),
            header.sender,
            opened.signer if signed else None,
            header.created_ms,
            added + property_list.id_field(key.key_id),
        )

    def open_encoded(
        self, known: KnownKey, body: bytes, outer: bytes, reported: bytes, ahead_ms: int = _SKEW_MS
    ) -> OpenedEncoded:
        """Internal: open a sealed body with its key, which `find` or `learn` has returned.

        The message may be dated `ahead_ms` ahead. Returns the message in AMQP's encoding. Raises
        `BatchError`.
        """
        if known.signer is not None:
            body, signature = amqp_format.split_signature(body)
            if not known.signer.verifies(signature, amqp_format.signed_bytes(body)):
                raise BadSignature(f"the signature of {known.sender!r} does not fit the message")
        plain = amqp_format.open_message(known.key, known.head_size, body)
        self._check(known, plain.sent_ms, ahead_ms)
        added = known.added + hexlify(plain.number)
        if plain.route != reported:
            added += self._rerouted_headers(plain.route, reported)
        properties = property_list.delivered(plain.properties, outer, added)
        self.check_queue(plain.route, plain.properties)
        return OpenedEncoded(plain.content, properties, plain.route)

    def check_queue(self, route: bytes, properties: bytes) -> None:
        """Internal: detect a message that its sender addressed directly to a different queue.

        Such a message raises `MessageMoved`, unless `unchanged` is false. `route` holds the
        exchange and routing key that the sender sealed. It is compared with this opener's own
        queue, because a malicious RabbitMQ could deliver the message to the wrong queue and still
        report the right route. `properties` are the sealed properties, and must be valid.
        """
        queue = self._queue
        if queue is None or route[0] or route == self._direct_route or self._unchanged is False:
            return
        _, addressee = amqp_format.split_route(route)
        if not addressee and not self._unchanged:
            return  # the sender has named no queue
        # If RabbitMQ has generated the queue names, compare only their fixed prefixes.
        if amqp_format.without_chosen_part(addressee) == amqp_format.without_chosen_part(queue):
            return
        if not property_list.copied_to(properties, queue.encode()):
            raise MessageMoved(
                f"the message was sent to the queue {addressee!r}, not to {queue!r}. A queue for "
                "dead letters or retries needs unchanged=False, which is REROUTED in SEAL CONSUME"
            )

    def _rerouted_headers(self, route: bytes, reported: bytes) -> bytes:
        """Return extra headers for a message that RabbitMQ has delivered under a different route.

        A route is an exchange and a routing key. The sender sealed `route` into the message, but
        RabbitMQ has reported the route `reported`, which the headers pass on to the consumer.
        Raises `MessageMoved` instead if the option `unchanged` is set.
        """
        sealed, delivered = amqp_format.split_route(route), amqp_format.split_route(reported)
        if self._unchanged:
            raise MessageMoved(
                f"the message was published to {sealed[0]!r} with the routing key {sealed[1]!r}, "
                f"and delivered as from {delivered[0]!r} with the routing key {delivered[1]!r}"
            )
        return property_list.reported_routing(*delivered)

    def _is_stale(self, cache: _KeyCache) -> bool:
        """Return whether the cache is out of date, so that each key must be verified again."""
        return time.monotonic() > cache.expires or cache.state != self._directory.state

    def _verify(self, batch: bytes, receiver: str, ahead_ms: int) -> VerifiedBatch:
        now = now_ms()
        try:
            return verify_batch(
                batch,
                receiver=receiver,
                verifier=self._directory.identity.verifier,
                now_ms=now,
                label=derivation.AMQP_KEY_LABEL,
                published_ms=now + ahead_ms - _SKEW_MS,  # `verify_batch` adds the skew again
            )
        except RevocationListStale as error:
            raise self._directory.expiry.crl_error(error) from None

    def _check(self, known: KnownKey, sent: int, ahead_ms: int) -> None:
        now = now_ms()
        if not -_SKEW_MS <= sent - known.created_ms <= _SPAN_MS:
            # The message is dated outside the period in which its sender may have used this
            # encryption key. So it may be a forgery by an attacker who obtained the key later.
            raise BatchTooOld("the message's time is not one at which its data key was in use")
        if sent > now + ahead_ms:
            raise BatchFromTheFuture(
                f"the message was made {(sent - now) // 1000} s after the time of this machine's "
                "clock: one of the two clocks is wrong"
            )
        self._check_age(sent, now)

    def _check_age(self, sent_ms: int, now: int) -> None:
        if self._max_age_ms is not None and now - sent_ms > self._max_age_ms:
            raise BatchTooOld(
                f"the message is {(now - sent_ms) // 1000} s old, and messages over "
                f"{self._max_age_ms // 1000} s are refused"
            )


def _route_part(name: str | bytes) -> bytes:
    """Encode an exchange or a routing key as an AMQP short string.

    `name` may be bytes, because pika returns bytes for a name that is not valid UTF-8.
    """
    data = name.encode(errors="surrogateescape") if isinstance(name, str) else name
    data = data[:255]
    return bytes([len(data)]) + data
