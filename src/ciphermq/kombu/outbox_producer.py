"""Adds a task's message to an Outbox instead of publishing it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from ciphermq.client.outbox.base import store_of
from ciphermq.client.outbox.options import SendOptions
from ciphermq.client.outbox.postgres.postgres_store import OWN_TRANSACTION
from ciphermq.client.sending.outgoing import outgoing_message
from ciphermq.errors import BatchTooLarge
from ciphermq.kombu.connection import read_settings
from ciphermq.kombu.payload import encode
from ciphermq.kombu.publishing import timing
from kombu import Producer

if TYPE_CHECKING:
    from ciphermq.client.outbox.postgres.postgres_outbox import PostgresOutbox

AddTask = Callable[[Any], None]
"""A function that adds one message to the Outbox, in the open transaction of the given connection.
Given None, it commits the message on the Outbox's own connection."""


class OutboxProducer:
    """Replaces Kombu's producer during one task call, and adds the task to the Outbox.

    A real `Producer` still serialises and compresses the message. This object poses as that
    producer's channel, and so receives the finished message in `basic_publish`.
    """

    def __init__(
        self,
        app: Any,
        real: Any,
        outbox: PostgresOutbox,
        store: Callable[[AddTask], None],
        *,
        receipt: bool = True,
        too_large: Callable[[Callable[[], None]], None] | None = None,
    ) -> None:
        """Wrap the producer `real`.

        `store` chooses the transaction in which the message is added. If the message is too large
        for the Outbox, `too_large` is called with a function that publishes it directly. Without
        `too_large`, the call fails.
        """
        self._too_large = too_large
        self._published: tuple[Any, dict[str, Any]] = None, {}
        self._app = app
        self._real = real
        self._outbox = outbox
        self._store = store
        self._receipt = receipt

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def publish(self, body: Any, **options: Any) -> None:
        # Drop Celery's "task-sent" event, because it would announce a task that may be rolled back.
        if options.get("routing_key") == "task.sent" and isinstance(body, dict) and "type" in body:
            return
        self._published = body, options.copy()
        # Don't declare the task's queue at the broker. Workers declare their own queues, and the
        # Outbox keeps the task until its queue exists.
        options |= {"declare": None, "retry": False}
        Producer(self, auto_declare=False).publish(body, **options)

    def prepare_message(
        self,
        body: bytes | str,
        priority: int | None,
        content_type: str,
        content_encoding: str,
        headers: dict[str, Any],
        properties: dict[str, Any],
    ) -> dict[str, Any]:
        return {
            "body": body,
            "content-encoding": content_encoding,
            "content-type": content_type,
            "headers": headers,
            "properties": {"priority": priority or 0, **properties},
        }

    def basic_publish(
        self, message: dict[str, Any], exchange: str, routing_key: str, **_: Any
    ) -> None:
        exchange, key, conf = exchange or "", routing_key or "", self._app.conf
        settings = read_settings(conf.broker_write_url or conf.broker_url or "")
        message["properties"]["delivery_info"] = {"exchange": exchange, "routing_key": key}
        ttl, due = timing(message)
        options = SendOptions(
            to=settings.to or self._outbox.sender,
            exchange=exchange and settings.prefix + exchange,
            routing_key=key if exchange else settings.prefix + key,
            ttl=ttl,
            at=due,
            receipts=self._receipt,
        )
        self._store(partial(self._add, encode(message), options))

    def _add(self, payload: bytes, options: SendOptions, connection: object) -> None:
        db = OWN_TRANSACTION if connection is None else connection
        try:
            store_of(self._outbox).add(db, outgoing_message(payload), options)
        except BatchTooLarge:
            if self._too_large is None:
                raise
            self._too_large(self._publish_directly)

    def _publish_directly(self) -> None:
        body, options = self._published
        with self._app.producer_or_acquire() as producer:
            producer.publish(body, **options)
