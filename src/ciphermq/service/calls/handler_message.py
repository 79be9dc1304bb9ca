"""The message that a service's handler gets. It defers the handler's settlements and replies.

A nack, release or reject waits until the transaction is rolled back and the service has updated its
own count of attempts. The broker must not count these attempts too, because after too many it would
turn the message into a dead letter by itself. The sender would then get no receipt, and would
resend the message forever.

A reply waits for the commit, or for the handler's own rejection to be stored. Otherwise the reply
could report an effect that is then rolled back.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NoReturn

from ciphermq._common.telemetry import get_logger
from ciphermq.client import tracing
from ciphermq.client.receiving.calls.handling import names_of
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.settlements import Disposition, Settlement
from ciphermq.client.replies import new_reply_id
from ciphermq.client.sending.outgoing import as_bytes, as_headers
from ciphermq.errors import CipherMQError, UsageError
from ciphermq.protocol import ids
from ciphermq.protocol.body import encode_properties
from ciphermq.service.typed.encoding import encode

_log = get_logger("client")


class HandlerMessage(Message):
    """The message that a service's handler gets. Its nack, release, reject and replies take effect
    only after the call's transaction has ended.
    """

    __slots__ = (
        "_is_async",
        "_replies",
        "_sends_at_once",
        "invalid_because",
        "requested_settlement",
        "sends",
        "was_handled",
    )

    def __init__(self, message: Message, *, is_async: bool) -> None:
        opened = message._messages  # noqa: SLF001
        super().__init__(message.index, opened, message.origin, message.settling)
        self.requested_settlement: Settlement | None = None
        """The nack, release or reject that the handler has asked for first, or None. The service
        applies it after the rollback.
        """
        self.invalid_because: Mapping[str, str] | None = None
        """The log's fields that say why the payload can't be decoded, or None."""
        self.was_handled = False
        """Whether the transaction has begun and the handler has been called."""
        self.sends = 0
        """How many messages the handler has sent in its transaction."""
        self._is_async = is_async
        self._replies: list[Callable[[], Any]] = []
        self._sends_at_once = False
        """Whether the call has ended and its replies have been sent. A task that the handler has
        started may still reply later, and such a reply is sent at once.
        """

    @property
    def settled(self) -> bool:
        return self.requested_settlement is not None or super().settled

    def _settle(self, settlement: Settlement) -> None:
        # A timeout settles the message too. What the handler asks for afterwards is still logged.
        is_late = self.settling.timed_out & self.bits and self.requested_settlement is None
        if is_late or not self.settled:
            self.requested_settlement = settlement

    def note_send(self) -> None:
        """Count a send in the handler's transaction, or refuse it if the handler has rejected."""
        requested = self.requested_settlement
        if requested is not None and requested.action is Disposition.REJECT:
            raise UsageError(
                "`reject` rolls the handler's transaction back, so this message would never be "
                "sent: to answer a refusal, send the answer and return without `reject`"
            )
        self.sends += 1

    def reply(
        self,
        payload: object,
        *,
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
    ) -> Any:
        """Keep a reply, to be sent when the call has ended. The arguments are checked now, so that
        an invalid one raises while the call's transaction can still be rolled back.
        """
        if not self.wants_reply:
            raise UsageError(f"{self!r} is not a request: its sender waits for no reply")
        data, media_type = _encode_reply(payload)
        content_type = media_type if content_type is None else content_type
        headers = as_headers(tracing.traced(as_headers(headers)))
        encode_properties(content_type, headers)
        batch_id = new_reply_id(len(data))
        send = partial(self._reply, data, headers, content_type, batch_id)
        if self._sends_at_once:
            return self._send_late(send)
        self._replies.append(send)
        reply_id = ids.message_id(batch_id, 0)
        return _HeldReply(reply_id) if self._is_async else reply_id

    def _send_late(self, send: Callable[[], Any]) -> Any:
        """Send a reply that is made after the handler's call has ended, by a thread or task that
        the handler has started. There is no commit left to wait for, so the reply is sent at once.
        """
        return send()

    def send_replies(self, outcome: Settlement) -> None:
        """Send the replies that the handler has made, if its transaction has committed or if
        `outcome` is the handler's own rejection. Otherwise the replies are dropped.
        """
        for send in self._due(outcome):
            with self._logging_errors():
                send()

    async def send_replies_async(self, outcome: Settlement) -> None:
        """Do what `send_replies` does, for an async handler."""
        for send in self._due(outcome):
            with self._logging_errors():
                await send()

    def _due(self, outcome: Settlement) -> list[Callable[[], Any]]:
        is_rejected = outcome is self.requested_settlement and outcome.action is Disposition.REJECT
        self._sends_at_once = is_rejected or bool(self.settling.committed & self.bits)
        return self._replies if self._sends_at_once else []

    @contextmanager
    def _logging_errors(self) -> Iterator[None]:
        """Log and suppress an error in sending a reply. The message's outcome is already final, and
        a retry would not call the handler again.
        """
        try:
            yield
        except CipherMQError as error:
            _log.warning(
                "a handler's reply could not be sent, and is not retried",
                **names_of(self),
                code=error.code,
                reason=str(error),
            )


def _encode_reply(payload: Any) -> tuple[bytes, str | None]:
    """Encode a reply's payload. The payload may be anything that `Service.send` accepts. It may
    also be any object with the buffer protocol, because `Message.reply` accepts those outside a
    service.
    """
    try:
        data, media_type = encode(payload)
    except UsageError:
        with suppress(TypeError):
            return bytes(memoryview(payload)), None
        raise
    return as_bytes(data), media_type


class _HeldReply(Coroutine[None, None, str]):
    """What `reply` returns to an async handler: an awaitable whose result is the reply's id. The
    handler may await it or wrap it in a task, but the reply is sent even if it does neither.
    """

    def __init__(self, reply_id: str) -> None:
        self._id = reply_id

    def __await__(self) -> Generator[None, None, str]:
        yield from ()
        return self._id

    def send(self, _: None) -> NoReturn:
        raise StopIteration(self._id)

    def throw(self, error: Any, *_: object) -> NoReturn:
        raise error

    def close(self) -> None:
        """Do nothing: closing this object doesn't cancel the reply."""
