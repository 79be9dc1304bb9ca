"""Sends many messages from any iterable.

No future is created for each individual message. The messages are split into batches by size, and
only the batches are awaited.

Normally a batch is sent when it is full. For messages that arrive over time, such as lines of
input, there is the `prompt` mode: waiting messages are sent as soon as there are at least as many
as are unconfirmed. So a single line doesn't wait for a thousand more, and many lines still fill
their batches.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Iterable
from contextlib import aclosing
from datetime import datetime
from functools import partial
from itertools import islice

from ciphermq._common.clock import now_ms
from ciphermq._common.quantities import Seconds
from ciphermq.client.sending.outgoing import due_ms, expiry_ms
from ciphermq.client.sending.publisher import OrderedPublisher, PublishStream
from ciphermq.client.sending.sealing import Route, Sealer
from ciphermq.client.sending.splitting import CHUNK, BatchSplitter
from ciphermq.client.sending.window import InFlightBatch
from ciphermq.protocol.body import Body
from ciphermq.protocol.message import OutgoingMessage, Payload

Messages = Iterable[Payload | OutgoingMessage] | AsyncIterable[Payload | OutgoingMessage]
Chunk = list[Payload | OutgoingMessage]
"""A list of messages that are handled together."""

Progress = Callable[[int], object]
"""A callback that gets the number of messages confirmed so far."""


class BulkSend:
    """One call of `Sender.send_many`."""

    def __init__(
        self,
        publisher: OrderedPublisher,
        stream: PublishStream,
        sealer: Sealer,
        route: Route,
        *,
        ttl: Seconds | None,
        timeout: float,
        batch_bytes: int,
        progress: Progress | None,
        prompt: bool = False,
        delay: Seconds | None = None,
        at: datetime | None = None,
    ) -> None:
        """Prepare the send.

        With `prompt`, a batch need not be full. It is sent once it has at least as many messages as
        are in flight and unconfirmed.
        """
        self._publisher = publisher
        self._stream = stream
        self._sealer = sealer
        self._route = route
        self._ttl = ttl
        self._timeout = timeout
        self._batch_bytes = batch_bytes
        self._progress = progress
        self._prompt = prompt
        self._delay = delay
        self._at = at
        self._confirmed = 0
        self._unconfirmed: dict[int, InFlightBatch] = {}
        """The unconfirmed batches, keyed by their position in the order of sending."""
        self._unconfirmed_messages = 0
        self._sent = 0
        self._numbered = False
        self._batch_done = asyncio.Event()
        self._counted = 0
        """The position of the last batch that `_confirmed` includes."""
        self._uncounted: dict[int, int] = {}
        """The sizes of confirmed batches that have overtaken an unconfirmed one, by position. A
        cluster can refuse a batch after it has passed later ones on to RabbitMQ.
        """
        self._error: BaseException | None = None
        self._failed = 0
        """The position of the earliest batch that has failed, whose error `_error` is."""

    async def send(self, chunks: AsyncIterable[Chunk]) -> int:
        """Send what comes in `chunks`; see `Sender.send_many`."""
        cut = self._bodies_promptly if self._prompt else self._bodies
        try:
            async with aclosing(cut(chunks)) as bodies:
                async for body in bodies:
                    await self._send(body)
                    if self._error is not None:
                        break
            await self._wait_confirmed()
        except Exception:
            # The iterable has raised, or a message can't be sent. The batches that were already
            # sent are still valid, so we wait for their confirmations.
            await self._wait_confirmed()
            raise
        except BaseException:
            for batch in list(self._unconfirmed.values()):
                self._publisher.abandon(batch, asyncio.CancelledError())
            raise
        if self._error is not None:
            raise self._error
        return self._confirmed

    def _has_failed(self) -> bool:
        return self._error is not None

    async def _wait_confirmed(self) -> None:
        while self._unconfirmed:
            self._batch_done.clear()
            await self._batch_done.wait()

    async def _send(self, body: Body) -> None:
        """Encrypt and send one batch, once the limit on unconfirmed batches allows it."""
        async with self._stream.reserve():
            if self._has_failed():
                return
            keys = await self._sealer.keys(self._route.to, self._timeout)
            now = now_ms()
            expires_ms = expiry_ms(now, self._ttl)
            due = due_ms(now, self._delay, self._at, expires_ms)
            sealed = await self._sealer.seal_next(body, self._route, keys, expires_ms, due)
            if self._has_failed():
                return  # an earlier batch has failed while this one was being sealed
            self._numbered = sealed.numbered
            self._sent += 1
            self._unconfirmed_messages += body.count
            self._unconfirmed[self._sent] = self._publisher.send(
                self._stream,
                sealed.data,
                partial(self._done, self._sent, body.count, sealed.confirmed),
                timeout=self._timeout,
                what=f"a batch of {body.count} message{'s' if body.count > 1 else ''}",
                due_ms=due,
            )
        # Sealing blocks the event loop. Yield, so that the loop can write the batch.
        await asyncio.sleep(0)

    def _done(
        self, number: int, count: int, confirmed: Callable[[], None], error: BaseException | None
    ) -> None:
        """Record the outcome of a batch of `count` messages: confirmed, or failed with `error`."""
        self._unconfirmed.pop(number, None)
        self._unconfirmed_messages -= count
        self._batch_done.set()
        if error is not None:
            # A refusal comes at once, while an earlier batch may still wait for the disk. If that
            # batch fails too, only its own error says whether it may be stored.
            if self._error is None or number < self._failed:
                self._error, self._failed = error, number
            # The publisher would go on retrying the later batches. If the broker then stored one,
            # it would leave a gap, and `progress` would no longer tell the caller where to resume.
            for later in sorted(
                (each for each in self._unconfirmed if each > number), reverse=True
            ):
                self._publisher.abandon(self._unconfirmed[later], error)
            return
        confirmed()
        self._uncounted[number] = count
        while self._counted + 1 in self._uncounted:
            self._counted += 1
            self._confirmed += self._uncounted.pop(self._counted)
        # The application's callback may raise, so we call it only once the count is complete.
        if self._progress is not None and number <= self._counted:
            self._progress(self._confirmed)

    async def _bodies(self, chunks: AsyncIterable[Chunk]) -> AsyncGenerator[Body]:
        splitter = BatchSplitter(self._batch_bytes)
        async for chunk in chunks:
            for body in splitter.feed(chunk):
                yield body
        for body in splitter.rest():
            if self._numbered:
                # The messages are numbered, and each batch tells the receiver which earlier numbers
                # the broker has confirmed. Wait, so that the last batch can list all earlier ones.
                # The receiver then notices if one of them is lost, even if no further batch
                # follows.
                await self._wait_confirmed()
            yield body

    async def _bodies_promptly(self, chunks: AsyncIterable[Chunk]) -> AsyncGenerator[Body]:
        splitter, source = BatchSplitter(self._batch_bytes), aiter(chunks)
        coming = asyncio.ensure_future(_next_of(source))
        try:
            # Check for a failed batch while we wait for input, so that the caller learns of a
            # refusal without having to supply another message.
            while self._error is None:
                self._batch_done.clear()
                if splitter.waiting >= self._unconfirmed_messages:
                    for body in splitter.rest():
                        yield body
                await self._wait_for_batch_or(coming)
                if not coming.done():
                    continue
                try:
                    chunk = coming.result()
                except Exception:
                    for body in splitter.rest():  # earlier messages can still be sent
                        yield body
                    raise
                if chunk is None:
                    break
                coming = asyncio.ensure_future(_next_of(source))
                for body in splitter.feed(chunk):
                    yield body
            for body in splitter.rest():
                yield body
        finally:
            coming.cancel()
            await asyncio.gather(coming, return_exceptions=True)

    async def _wait_for_batch_or(self, coming: asyncio.Future[Chunk | None]) -> None:
        """Wait until a batch is confirmed or has failed, or `coming` has the next messages."""
        done = asyncio.ensure_future(self._batch_done.wait())
        try:
            await asyncio.wait((coming, done), return_when=asyncio.FIRST_COMPLETED)
        finally:
            done.cancel()


async def _next_of(source: AsyncIterator[Chunk]) -> Chunk | None:
    """Return the next item of `source`, or None at its end."""
    return await anext(source, None)


async def chunks_of(messages: Messages) -> AsyncIterator[Chunk]:
    """Yield `messages` in lists, which keeps the overhead for each message small."""
    if isinstance(messages, AsyncIterable):
        chunk = []
        async for message in messages:
            chunk.append(message)
            if len(chunk) == CHUNK:
                yield chunk
                chunk = []
        if chunk:
            yield chunk
        return
    iterator = iter(messages)
    while chunk := list(islice(iterator, CHUNK)):
        yield chunk
