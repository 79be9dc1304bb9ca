"""Requests to other clients, and replies to theirs.

Both are ordinary messages with a header inside the seal::

    ciphermq-request: TOKEN.NUMBER    the sender waits for a reply in the queue CLIENT/replies-TOKEN
    ciphermq-reply: TOKEN.NUMBER      it is this one

CLIENT is the request's verified sender and not part of the header: otherwise a client could make
others write into a queue that it may not write to. Each client object has its own TOKEN, so that
processes of one client don't take each other's replies. A reply counts only if the client that was
asked has signed it, or a member of the group that was asked. Anything else, such as a second reply,
is acked and dropped.

The broker deletes a reply queue without a consumer after a while; the client then declares it
again.
"""

from __future__ import annotations

import asyncio
import itertools
import re
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from ciphermq._common import limits
from ciphermq._common.telemetry import get_logger
from ciphermq.client.context import ClientContext
from ciphermq.client.payloads.headers import PAYLOAD_HEADER, manifest_in
from ciphermq.client.receiving.inbox import UnsealedBatch
from ciphermq.client.receiving.messages import Message
from ciphermq.client.receiving.receiver import Receiver
from ciphermq.client.sending.sender import Sender
from ciphermq.errors import (
    BatchTooLarge,
    BodyRefused,
    CipherMQError,
    ConnectionLost,
    NotFound,
    Unroutable,
    UsageError,
    WaitTimeout,
)
from ciphermq.protocol import ids
from ciphermq.protocol.cmq2 import frames
from ciphermq.protocol.message import REPLY_HEADER, REQUEST_HEADER, Payload

_NUMBER: Final = re.compile(r"([0-9a-f]{24})\.[0-9]{1,20}")

_log = get_logger("client")


class _Request(NamedTuple):
    """A request that awaits its reply."""

    to: str
    reply: asyncio.Future[Message]


class Requests:
    """One client's requests with their reply queue, and its replies to others."""

    def __init__(
        self,
        context: ClientContext,
        sender: Callable[..., Sender],
        receiver: Callable[[str], Receiver],
        speaks_for: Callable[[str, str], Awaitable[bool]],
    ) -> None:
        """`sender` and `receiver` are those of `Client`, `speaks_for` is that of its `KeyCache`."""
        self._context = context
        self._sender = sender
        self._receiver = receiver
        self._speaks_for = speaks_for
        self._senders: WeakValueDictionary[tuple[str, str | None], Sender] = WeakValueDictionary()
        """One sender for each client and queue, while it is in use: messages sent at the same time
        share batches.
        """
        self._token = secrets.token_hex(12)
        """Unpredictable: whoever knows it can send to the reply queue."""
        self.queue = ids.reply_queue(context.name, self._token)
        self._numbers = itertools.count(1)
        self._open: dict[str, _Request] = {}
        self._beginning = asyncio.Lock()
        self._taking: asyncio.Task[None] | None = None

    async def send(
        self,
        to: str,
        payload: Payload,
        *,
        limit: float,
        headers: Mapping[str, str] | None,
        content_type: str | None,
    ) -> Message:
        """See `Client.request`; `limit`: the seconds to wait."""
        ids.check_receiver(to)
        if not 0 < limit < float("inf"):
            raise UsageError(
                f"a request's timeout must be a number of seconds above 0, not {limit}"
            )
        number = f"{self._token}.{next(self._numbers)}"
        loop = asyncio.get_running_loop()
        request = _Request(to, loop.create_future())
        self._open[number] = request
        sender = self._sender_to(to, timeout=limits.DAY)  # `limit` ends before
        sent: asyncio.Future[str] = loop.create_future()
        try:
            async with asyncio.timeout(limit):
                if self._taking is None or self._taking.done():
                    await self._begin_to_take()
                sent = await sender.post(
                    payload,
                    headers={**(headers or {}), REQUEST_HEADER: number},
                    content_type=content_type,
                    # Inexact clocks must not make it expire too early.
                    ttl=limit + limits.CLOCK_SKEW,
                )
                await asyncio.shield(sent)  # shielded: when cancelled, it would lose the reason
                return await request.reply
        except TimeoutError:
            if sent.done():
                state = f"the broker has the request, and {to!r} has not answered it"
            elif sender.refusal is not None:
                state = f"the broker refuses the request for now: {sender.refusal}"
            else:
                state = f"the request was not confirmed; {self._context.connection.describe()}"
            raise WaitTimeout(f"no reply from {to!r} within {limit:g} s: {state}") from None
        finally:
            sent.cancel()
            del self._open[number]
            if request.reply.done() and not request.reply.cancelled():
                request.reply.exception()  # retrieved, or asyncio logs one that came late

    async def reply(
        self,
        client: str,
        number: str,
        payload: Payload,
        headers: Mapping[str, str] | None,
        content_type: str | None,
    ) -> str | None:
        """Send `client` the reply to its request of that `number`; see `Message.reply`."""
        found = _NUMBER.fullmatch(number)
        if found is None:
            raise UsageError(f"the request of {client!r} has no valid number: {number[:80]!r}")
        headers = {**(headers or {}), REPLY_HEADER: number}
        sender = self._sender_to(client, ids.reply_queue(client, found[1]))
        try:
            return await sender.send(payload, headers=headers, content_type=content_type)
        except (Unroutable, ConnectionLost) as error:
            # If the queue is gone, it doesn't matter that an earlier attempt may have reached it.
            if not isinstance(error, Unroutable) and not isinstance(error.__cause__, Unroutable):
                raise
            _log.info("the client that asked has gone, and gets no reply", client=client)
            return None

    def _sender_to(
        self, client: str, queue: str | None = None, timeout: float | None = None
    ) -> Sender:
        sender = self._senders.get((client, queue))
        if sender is None:
            sender = self._sender(client, queue=queue, timeout=timeout)
            self._senders[client, queue] = sender
        return sender

    # --- the reply queue ------------------------------------------------------------------------

    async def _begin_to_take(self) -> None:
        async with self._beginning:
            if self._taking is None or self._taking.done():
                await self._context.be_registered()  # a reply is sealed to the registered key
                await self._declare()
                self._taking = asyncio.get_running_loop().create_task(
                    self._take(), name="ciphermq replies"
                )

    async def _declare(self) -> None:
        await self._context.request(frames.Declare, again=True, queue={"name": self.queue})

    async def _take(self) -> None:
        try:
            while True:
                try:
                    await self._take_all()
                except NotFound:
                    await self._declare()
                else:
                    return  # the client is being closed
        except Exception as error:  # noqa: BLE001 - whatever it is, waiting callers must get it
            self._fail(error)

    async def _take_all(self) -> None:
        async with self._receiver(self.queue) as replies:
            replies.skip_payloads(self._is_unwanted)
            async for batch in replies.batches():
                for message in batch:
                    await self._take_one(message)

    def _is_unwanted(self, arrival: UnsealedBatch) -> bool:
        """Whether a large payload can't be a reply. Every client that was asked knows this queue,
        and must not be able to fill this machine's disk through it."""
        properties = arrival.messages.properties(0)
        request = self._open.get(properties.headers.get(REPLY_HEADER, ""))
        if request is None or ("/" not in request.to and request.to != arrival.origin.sender):
            return True
        try:
            manifest = manifest_in(properties)
        except BodyRefused:
            return False  # fetching refuses it
        return manifest is not None and manifest.size > limits.PAYLOAD_IN_MEMORY

    async def _take_one(self, message: Message) -> None:
        request = self._open.get(message.headers.get(REPLY_HEADER, ""))
        counts = request is not None and await self._counts(message, request.to)
        if request is None or request.reply.done():
            _log.info("a reply came for no pending request", sender=message.sender)
        elif not counts:
            _log.warning(
                "a reply was ignored: the request went to another client",
                asked=request.to,
                sender=message.sender,
            )
        elif PAYLOAD_HEADER in message.headers:  # it was not fetched
            reason = f"the reply of {request.to!r} has more than {limits.PAYLOAD_IN_MEMORY} bytes"
            request.reply.set_exception(BatchTooLarge(f"{reason}: have it sent as a message"))
        else:
            request.reply.set_result(message)

    async def _counts(self, message: Message, to: str) -> bool:
        try:
            return await self._speaks_for(message.sender or "", to)
        except CipherMQError as error:
            _log.warning("a group's members are unavailable", group=to, reason=str(error))
            return False

    def _fail(self, error: Exception) -> None:
        for request in self._open.values():
            if not request.reply.done():
                request.reply.set_exception(error)

    async def close(self, limit: float) -> None:
        """Stop waiting for replies, and delete their queue if that takes at most `limit`
        seconds.
        """
        if self._taking is None:
            return
        self._taking.cancel()
        await asyncio.gather(self._taking, return_exceptions=True)
        self._fail(ConnectionLost("the client was closed before the reply came"))
        with suppress(CipherMQError, TimeoutError):
            async with asyncio.timeout(limit):
                await self._context.request(frames.Delete, limit=0.0, queue=self.queue)
