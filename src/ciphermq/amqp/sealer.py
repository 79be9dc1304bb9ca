"""Encrypts messages for RabbitMQ, for one set of receivers.

The publisher labels its messages with a name, the *rule*, and a consumer accepts only the rules
that it is configured for. The messages are encrypted with a *data key*, a symmetric key that is
sealed for the receivers and replaced regularly.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq._common.process import threads
from ciphermq._common.process.process_mark import PerProcess
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.amqp import format as amqp_format
from ciphermq.amqp import property_list
from ciphermq.amqp.directory import Directory, open_directory
from ciphermq.amqp.format import DataKey
from ciphermq.amqp.limits import AMQP_MESSAGE, AMQP_REFRESH
from ciphermq.crypto.sealing import derivation
from ciphermq.crypto.sealing.seal import seal
from ciphermq.errors import CipherMQError, UsageError
from ciphermq.identity.identity import Identity
from ciphermq.protocol import envelope, ids
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.protocol.suites import SESSION_KEY_SIZE

AMQP_KEY_RENEWAL: Final = 600
"""The age in seconds at which a sender starts to replace the key that encrypts its messages.

The old key is used meanwhile.
"""

AMQP_FORMER_KEYS: Final = 6
"""How many of its previous encryption keys a sender keeps.

The sender needs them to decrypt its own messages when RabbitMQ returns them as unroutable.
"""


RULE_HEADER: Final = "rule"
VHOST_HEADER: Final = "vhost"
"""The names of the headers that hold the `rule` and `vhost` arguments of `AmqpSealer`.

A sealer encrypts its AMQP messages with an AES key, and passes that key to the receivers inside an
ordinary sealed CipherMQ batch. `RULE_HEADER` and `VHOST_HEADER` are headers in that batch. A
consumer refuses the key unless it accepts both values.
"""

_log = get_logger("amqp")


class SealedMessage(NamedTuple):
    """A sealed message, ready to be published to RabbitMQ.

    Attributes:
        body: The sealed body.
        properties: The properties that stay unencrypted, by their AMQP names: keyword arguments
            for `pika.BasicProperties` or `aio_pika.Message`.
    """

    body: bytes
    properties: dict[str, Any]
    """The properties that stay unencrypted, by their AMQP names.

    Pass them as keyword arguments to `pika.BasicProperties` or `aio_pika.Message`.
    """


class _Current(NamedTuple):
    key: DataKey
    state: object
    """The value of `Directory.state` when the key was made.

    The value changes with the CRLs, the identity's files and the groups' records, and the key must
    then be replaced. A new record of a single client doesn't change the value.
    """


class _Renewal:
    """One process's work on the next key. A forked child lacks the thread that does this work in
    its parent, and that thread may have held the lock at the fork.
    """

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.thread: threading.Thread | None = None
        self.next_attempt = 0.0


class AmqpSealer:
    """Encrypts messages for a fixed set of receivers, before they are published to RabbitMQ.

    The messages are encrypted with a symmetric data key. The sealer creates that key for the first
    message, and may block to fetch the receivers' public keys. To avoid blocking an event loop,
    call `renew` in a thread beforehand. While the sealer is in use, the key is replaced every ten
    minutes in the background. Threads may share a sealer.

    Args:
        rule: A name for this kind of message. An `AmqpOpener` must list the name in its `rules`.
        identity: The publisher's identity, its name, or its directory.
        receivers: The client or group that can open the messages, or up to 32 of them.
        keys: Where key records come from: a directory, an `https://` or `http://` address, or a
            broker's URL.
        vhost: The virtual host that the messages are published in.
        signed: Sign each message, so that not even its receivers can forge one.

    Raises:
        IdentityError: The identity can't be loaded.
        UsageError: `rule` or `receivers` is invalid, or `keys` is neither a directory nor an
            address.
        BatchTooLarge: The receivers' names don't fit a batch's header.
    """

    def __init__(
        self,
        rule: str,
        identity: Identity | str | Path,
        receivers: str | Iterable[str],
        *,
        keys: str | Path | Directory,
        vhost: str = "/",
        signed: bool = False,
    ) -> None:
        self.rule = rule
        self.vhost = vhost
        self.receivers = (receivers,) if isinstance(receivers, str) else tuple(receivers)
        if not rule or len(rule) > limits.MAX_NAME or not rule.isprintable():
            raise UsageError(
                f"a rule's name has 1 to {limits.MAX_NAME} characters, unlike {rule[:40]!r}"
            )
        if not 0 < len(self.receivers) <= limits.MAX_RECEIVERS:
            raise UsageError(f"a message is sealed for 1 to {limits.MAX_RECEIVERS} receivers")
        for name in self.receivers:
            ids.check_receiver(name)
        envelope.check_header_size(self.receivers)
        self._directory = open_directory(identity, keys)
        self._signed = signed
        self._renewal = PerProcess(_Renewal)
        self._outage = OutageLog(_log, "the encryption key is renewed again", rule=rule)
        self._current: _Current | None = None
        self._former: deque[DataKey] = deque(maxlen=AMQP_FORMER_KEYS)

    def seal(
        self,
        content: bytes | str,
        properties: Mapping[str, Any] | None = None,
        *,
        exchange: str = "",
        routing_key: str = "",
    ) -> SealedMessage:
        """Seal one message. This blocks if a new encryption key has to be made first.

        Args:
            content: The body: bytes, or text, which is sent as UTF-8.
            properties: The AMQP properties, by their names.
            exchange: The exchange that it will be published to.
            routing_key: The routing key that it will be published with.

        Returns:
            The body and the properties to publish.

        Raises:
            UsageError: AMQP can't carry the content, a property or the route.
            KeyRecordError: A receiver's key can't be found or trusted.
            CertificateError: The identity's certificate is expired or revoked, so every receiver
                would refuse its messages.
            CipherMQError: The source of key records, or the identity's token, is unavailable.
        """
        data = content.encode() if isinstance(content, str) else content
        if not isinstance(data, bytes):
            raise UsageError(
                f"a message is bytes or text, not {type(data).__name__}: encode it first"
            )
        given = properties or {}
        encoded = property_list.encode(given)
        key = self.key or self.renew()
        try:
            route = amqp_format.route(exchange.encode(), routing_key.encode())
            outer = property_list.outside(encoded)
            body = self.seal_encoded(key, route, encoded, data)
        except ValueError as error:
            raise UsageError(f"this message can't be sent by AMQP: {error}") from error
        readable = property_list.decode(outer)
        # For the headers that stay unencrypted, return the caller's original values and not the
        # decoded ones. The caller's AMQP library is known to accept those types.
        if "headers" in readable:
            readable["headers"] = {
                name: given["headers"].get(name, value)
                for name, value in readable["headers"].items()
            }
        return SealedMessage(body, readable)

    # --- the steps, for callers that must not wait ------------------------------------------------

    @property
    def key(self) -> DataKey | None:
        """The key that now encrypts messages, or None if `renew` must make one first."""
        current, now = self._current, now_ms()
        if current is None or current.state != self._directory.state or not current.key.usable(now):
            return None
        key = current.key
        if now - key.created_ms > AMQP_KEY_RENEWAL * 1000:
            self._renew_soon()
        return key

    def renew(self) -> DataKey:
        """Make the key that encrypts messages (the data key), unless the current one is usable.

        This waits for the receivers' key records, and for a hardware token if the identity signs
        with one.

        Returns:
            The data key.

        Raises:
            KeyRecordError: A receiver's key can't be found or trusted.
            CertificateError: The identity's certificate is expired or revoked, so every receiver
                would refuse its messages.
            CipherMQError: The source of key records, or the identity's token, is unavailable.
        """
        with self._renewal.get().lock:
            # Many threads may call `renew` at once. The first one makes the key, and the others get
            # that key once they have the lock.
            return self.key or self._make_key()

    def seal_encoded(self, key: DataKey, route: bytes, properties: bytes, content: bytes) -> bytes:
        """Internal: seal a message whose parts are in AMQP's encoding.

        `route` holds the exchange and the routing key as two AMQP short strings. Returns the sealed
        body. Raises `ValueError`.
        """
        sealed = key.seal(now_ms(), route, properties, content)
        if self._signed:
            signature = self._directory.identity.signer.sign(amqp_format.signed_bytes(sealed))
            sealed = amqp_format.with_signature(sealed, signature)
        if len(sealed) > AMQP_MESSAGE:
            raise ValueError(f"with its seal it has over {AMQP_MESSAGE} bytes")
        return sealed

    def open_own(self, body: bytes) -> amqp_format.Plain | None:
        """Internal: open a message of this sealer that RabbitMQ has returned as unroutable.

        Returns the opened message, or None if no recent key of this sealer has sealed it.
        """
        keys = list(self._former)
        if self._current is not None:
            keys.append(self._current.key)
        for key in keys:
            if body.startswith(key.head):
                return key.open_own(body)
        return None

    def _make_key(self) -> DataKey:
        self._directory.refresh()
        state = self._directory.state
        identity = self._directory.identity
        created_ms = now_ms()
        identity.check(created_ms)
        # The new key reaches the receivers inside a sealed CipherMQ batch, and a batch must contain
        # at least one message. So include a text that says what the batch is, in case a client ever
        # mistakes it for an ordinary batch.
        text = f"the data key of sealed AMQP messages under the rule {self.rule!r}".encode()
        headers = {RULE_HEADER: self.rule, VHOST_HEADER: self.vhost}
        session_key = secrets.token_bytes(SESSION_KEY_SIZE)
        batch = seal(
            [OutgoingMessage(text, headers, sent_ms=created_ms)],
            sender=identity.name,
            signer=identity.signer,
            receivers=self._directory.keys(self.receivers),
            exchange="",
            routing_key="",
            batch_id=ids.new_batch_id(created_ms),
            created_ms=created_ms,
            session_key=session_key,
            label=derivation.AMQP_KEY_LABEL,
        )
        if self._current is not None:
            self._former.append(self._current.key)
        key = DataKey(batch, session_key, created_ms, signed=self._signed)
        self._current = _Current(key, state)
        return key

    def _renew_soon(self) -> None:
        """Make the next key in a thread, before the current one expires."""
        renewal = self._renewal.get()
        if renewal.thread is None and time.monotonic() > renewal.next_attempt:
            renewal.next_attempt = time.monotonic() + AMQP_REFRESH
            renewal.thread = threads.Thread(target=self._renew_in_background, daemon=True)
            renewal.thread.start()

    def _renew_in_background(self) -> None:
        renewal = self._renewal.get()
        try:
            with renewal.lock:
                self._make_key()
        except CipherMQError as error:
            self._outage.warning("the encryption key can't be renewed", reason=str(error))
        else:
            self._outage.end()
        finally:
            renewal.thread = None
