"""Seals messages for RabbitMQ under one publish rule."""

from __future__ import annotations

import secrets
import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from ciphermq import limits
from ciphermq.amqp import format as amqp_format
from ciphermq.amqp import property_list
from ciphermq.amqp.directory import Directory, open_directory
from ciphermq.amqp.format import DataKey
from ciphermq.client.identity.identity import Identity
from ciphermq.clock import now_ms
from ciphermq.errors import CipherMQError, UsageError
from ciphermq.model import envelope, ids
from ciphermq.model.message import OutgoingMessage
from ciphermq.model.suites import SESSION_KEY_SIZE
from ciphermq.sealing import derivation
from ciphermq.sealing.seal import seal
from ciphermq.telemetry import get_logger

RULE_HEADER: Final = "rule"
VHOST_HEADER: Final = "vhost"
"""The headers of the message in a key batch."""

_log = get_logger("amqp")


class SealedMessage(NamedTuple):
    """What goes to RabbitMQ."""

    body: bytes
    properties: dict[str, Any]
    """By their names in AMQP: arguments for `pika.BasicProperties` or `aio_pika.Message`."""


class _Current(NamedTuple):
    key: DataKey
    state: object
    """The directory's, when the key was made."""


class AmqpSealer:
    """Seals messages for the same receivers, under one rule's name.

    The first message, and one every ten minutes, needs a new data key, for which the receivers' key
    records may have to be fetched. `renew` does that, so that a program with an event loop can call
    it in a thread. Threads may share a sealer.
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
        """`keys`: where key records come from, a folder's path, a web address or a broker's URL.
        `vhost`: the virtual host that the messages are for. `signed`: sign each message, so that
        not even its receivers can write one in this name."""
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
        self._renewing = threading.Lock()
        self._current: _Current | None = None
        self._former: deque[DataKey] = deque(maxlen=limits.AMQP_FORMER_KEYS)
        self._background: threading.Thread | None = None
        self._next_attempt = 0.0

    def seal(
        self,
        content: bytes | str,
        properties: Mapping[str, Any] | None = None,
        *,
        exchange: str = "",
        routing_key: str = "",
    ) -> SealedMessage:
        """Seal one message that will be published to `exchange` with `routing_key`.

        `properties`: by their names in AMQP. Raises `UsageError`, and as `renew` does.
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
        if "headers" in readable:  # in the caller's own types, which its AMQP library can encode
            readable["headers"] = {
                name: given["headers"].get(name, value)
                for name, value in readable["headers"].items()
            }
        return SealedMessage(body, readable)

    # --- the steps, for callers that must not wait ------------------------------------------------

    @property
    def key(self) -> DataKey | None:
        """The present data key; None: `renew` must make one first."""
        current, now = self._current, now_ms()
        if current is None or current.state != self._directory.state or not current.key.usable(now):
            return None
        key = current.key
        if now - key.created_ms > limits.AMQP_KEY_RENEWAL * 1000:
            self._renew_soon()
        return key

    def renew(self) -> DataKey:
        """Make a data key if there is none that can be used. This waits for the receivers' records,
        and for a token if the identity signs with one.

        Raises `KeyRecordError`, what the records' source raises, and `CertificateError` for an
        identity that has expired or is revoked: every receiver would refuse what it seals.
        """
        with self._renewing:
            # Many connections may ask at once: the first one makes the key for all.
            return self.key or self._make_key()

    def seal_encoded(self, key: DataKey, route: bytes, properties: bytes, content: bytes) -> bytes:
        """A sealed body. `properties` as AMQP encodes them; `route`: see `DataKey.seal`.
        Raises `ValueError` if it is larger than what consumers open."""
        sealed = key.seal(now_ms(), route, properties, content)
        if self._signed:
            signature = self._directory.identity.signer.sign(amqp_format.signed_bytes(sealed))
            sealed = amqp_format.with_signature(sealed, signature)
        if len(sealed) > limits.AMQP_MESSAGE:
            raise ValueError(f"with its seal it has over {limits.AMQP_MESSAGE} bytes")
        return sealed

    def open_own(self, body: bytes) -> amqp_format.Plain | None:
        """A message of this sealer that RabbitMQ returns because no queue took it; None for
        others."""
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
        # What an ordinary client would show, if one took this batch for a message.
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
        """Make the next key in a thread, before the present one can't be used any more."""
        if self._background is None and time.monotonic() > self._next_attempt:
            self._next_attempt = time.monotonic() + limits.AMQP_REFRESH
            self._background = threading.Thread(target=self._renew_in_background, daemon=True)
            self._background.start()

    def _renew_in_background(self) -> None:
        try:
            with self._renewing:
                self._make_key()
        except CipherMQError as error:
            _log.warning("a data key can't be renewed", rule=self.rule, reason=str(error))
        finally:
            self._background = None
