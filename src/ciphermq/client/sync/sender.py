"""The blocking versions of `Sender` and `Relay`."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
from collections.abc import AsyncIterator, Iterable, Mapping
from datetime import datetime
from itertools import islice
from typing import Any, Self

from ciphermq._common import arguments
from ciphermq._common.process.signals import stopping_on_signals
from ciphermq._common.quantities import Seconds
from ciphermq.client.outbox.relay import relay as relaying
from ciphermq.client.payloads.reader import Readable
from ciphermq.client.sending import sender as sending
from ciphermq.client.sending.bulk import Chunk, Progress
from ciphermq.client.sending.payload_sender import ByteProgress
from ciphermq.client.sending.splitting import CHUNK
from ciphermq.client.sync.loop import Loop, result_of, wait_for_result
from ciphermq.errors import Refused
from ciphermq.protocol.message import OutgoingMessage, Payload


class Sender:
    """Sends messages in order, to the same receivers by the same route.

    `Client.sender` makes a sender. Concurrent messages share batches. Leaving its block closes it.

    After `WaitTimeout`, `ConnectionLost` or a cancellation, a message may have been stored. Sending
    it again creates a message with a new id, so the receiver can't detect the duplicate. To avoid
    such duplicates, use an `Outbox`.
    """

    def __init__(self, loop: Loop, sender: sending.Sender) -> None:
        self._loop = loop
        self._sender = sender

    def send(
        self,
        payload: Payload,
        *,
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
        ttl: Seconds | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
    ) -> str:
        """Send one message, and wait until the broker has it on disk.

        A payload that doesn't fit a batch of about 1 MiB is sent in chunks, and later messages may
        overtake it.

        Args:
            payload: Bytes, another buffer, or text, which is sent as UTF-8.
            headers: Application headers, sealed like the payload.
            content_type: The payload's media type, sealed like the payload.
            ttl: The time to live. The default is the sender's.
            delay: How long the broker waits before it delivers, at most 365 days. Without receipts,
                the delay must also fit within the receiver's `max_retention_days`.
            at: When the broker delivers, instead of `delay`. It needs a time zone.

        Returns:
            The message's id.

        Raises:
            UsageError: An argument is invalid, or the sender is closed.
            BatchTooLarge: The headers are too large.
            KeyRecordError: A receiver's key can't be trusted; `UnknownReceiver` if it has
                registered none. The message was not stored.
            Refused: The broker did not store the message: `Unroutable`, `AccessRefused` or another
                refusal. `QueueFull`, `NoSpace` and `Unavailable` are retried, and raised only when
                the sender's timeout ends.
            CertificateError: This client's own certificate is not valid.
            WaitTimeout: There was no confirmation within the sender's timeout. The message may have
                been stored.
            ConnectionLost: The client was closed before the confirmation, or one attempt got no
                answer and the broker refused the retry. The message may have been stored.

        Cancellation:
            Withdraws a message that is not sealed yet. A sealed message may still be stored.
        """
        return self._loop.run(
            self._sender.send(
                payload, headers=headers, content_type=content_type, ttl=ttl, delay=delay, at=at
            )
        )

    def post(
        self,
        payload: Payload,
        *,
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
        ttl: Seconds | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
    ) -> concurrent.futures.Future[str]:
        """Queue one message, and wait only while the sender's buffer is full.

        The buffer holds 16 MiB or 65,536 messages. Payloads that don't fit a batch have a separate
        buffer, which holds 16 MiB or a single larger payload.

        Args:
            payload: Bytes, another buffer, or text, which is sent as UTF-8.
            headers: Application headers, sealed like the payload.
            content_type: The payload's media type, sealed like the payload.
            ttl: The time to live. The default is the sender's.
            delay: How long the broker waits before it delivers, at most 365 days. Without receipts,
                the delay must also fit within the receiver's `max_retention_days`.
            at: When the broker delivers, instead of `delay`. It needs a time zone.

        Returns:
            A future of the message's id, which fails with the errors of `send`. Cancelling it
            withdraws a message that is not sealed yet.

        Raises:
            UsageError: An argument is invalid, or the sender is closed.
            BatchTooLarge: The headers are too large.
            Refused: The buffer stayed full for the sender's timeout, because the broker kept
                refusing batches.
            WaitTimeout: The buffer stayed full for the sender's timeout.

        Cancellation:
            The message may have been queued.
        """
        answer = self._loop.run(
            self._sender.post(
                payload, headers=headers, content_type=content_type, ttl=ttl, delay=delay, at=at
            )
        )
        return self._loop.start(self._confirmed(answer))

    async def _confirmed(self, answer: asyncio.Future[str]) -> str:
        # This coroutine doesn't use `self`, but is a method so that it holds a reference to the
        # sender while it waits. An unconfirmed message thereby keeps the client open, even if the
        # program no longer refers to the client.
        return await result_of(answer)

    def send_file(
        self,
        file: str | os.PathLike[str] | Readable,
        *,
        headers: Mapping[str, str] | None = None,
        content_type: str | None = None,
        ttl: Seconds | None = None,
        progress: ByteProgress | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
    ) -> str:
        """Send a file of any size as one message, and wait until the broker has it on disk.

        A file that doesn't fit a batch is sent in chunks, and is delivered when the broker has all
        of them. The upload resumes after a reconnection. It also resumes in a later call for the
        same unchanged path and receivers, even from a new process. That needs a writable identity
        directory, and no other call that is sending the same file. The sender's timeout applies to
        each confirmation, not to the whole file.

        `progress` is called in the client's own thread.

        Args:
            file: A path, or a binary file object such as a pipe. The file is read to its end,
                whatever size it reports. If it is non-blocking, the sender waits for its data.
            headers: Application headers, sealed like the payload.
            content_type: The payload's media type, sealed like the payload.
            ttl: The time to live, counted from the end of the upload. The default is the sender's.
            progress: Called during a chunked upload with the bytes that the broker has, and with
                the total, which is None for a file object.
            delay: How long the broker waits before it delivers, counted from this call, at most 365
                days. Without receipts, the delay must also fit within the receiver's
                `max_retention_days`.
            at: When the broker delivers, instead of `delay`. It needs a time zone.

        Returns:
            The message's id.

        Raises:
            UsageError: An argument is invalid, the sender is closed, the path is not a readable
                regular file, or the file changed during the upload and can't be sent again from its
                beginning.
            BatchTooLarge: The headers are too large.
            KeyRecordError: A receiver's key can't be trusted; `UnknownReceiver` if it has
                registered none. The message was not stored.
            Refused: The broker did not store the message: `Unroutable`, `AccessRefused` or another
                refusal. `QueueFull`, `NoSpace` and `Unavailable` are retried, and raised only when
                the sender's timeout ends.
            CertificateError: This client's own certificate is not valid.
            WaitTimeout: There was no confirmation within the sender's timeout. The message may have
                been stored.
            ConnectionLost: The client was closed before the confirmation, or one attempt got no
                answer and the broker refused the retry. The message may have been stored.

        Cancellation:
            Stops the upload. Receivers get nothing, unless the broker already had the whole file.
        """
        return self._loop.run(
            self._sender.send_file(
                file,
                headers=headers,
                content_type=content_type,
                ttl=ttl,
                progress=progress,
                delay=delay,
                at=at,
            )
        )

    def send_many(
        self,
        messages: Iterable[Payload | OutgoingMessage],
        *,
        ttl: Seconds | None = None,
        progress: Progress | None = None,
        delay: Seconds | None = None,
        at: datetime | None = None,
    ) -> int:
        """Send many messages in order, and wait until the broker has them all on disk.

        This gives the most throughput, because the sender tracks only batches, not individual
        messages. When a batch fails, the sender takes no more messages, gives up the later batches,
        and raises the error of the earliest failed batch. Earlier batches stay stored, and a later
        one that was already sent may be stored too.

        `messages` is read in the caller's thread, and `progress` is called in the client's own.

        Args:
            messages: An iterable of payloads or `OutgoingMessage` objects.
            ttl: The time to live of each message. The default is the sender's.
            progress: Called with the number of messages confirmed so far.
            delay: How long the broker waits before it delivers, at most 365 days. Without receipts,
                the delay must also fit within the receiver's `max_retention_days`.
            at: When the broker delivers, instead of `delay`. It needs a time zone.

        Returns:
            The number of messages.

        Raises:
            UsageError: An argument or a payload is invalid, or the sender is closed.
            BatchTooLarge: A payload has more than 1 MiB, or its headers are too large.
            KeyRecordError: A receiver's key can't be trusted.
            Refused: The broker did not store a batch.
            WaitTimeout: A batch was not confirmed within the sender's timeout. It may have been
                stored.
            ConnectionLost: The client was closed before a confirmation, or one attempt to send a
                batch got no answer and the broker refused the retry. That batch may have been
                stored.

        Cancellation:
            Takes no more messages. Batches in flight may still be stored.
        """
        arguments.messages("messages", messages)
        queue: asyncio.Queue[Chunk | None] = asyncio.Queue(1)
        outcome = self._loop.start(
            self._sender.send_chunks(
                _until_none(queue), ttl=ttl, progress=progress, delay=delay, at=at
            )
        )
        try:
            iterator = iter(messages)
            while chunk := list(islice(iterator, CHUNK)):
                if not self._put(queue, chunk, outcome):
                    break
        except Exception:
            # The iterable has raised. The messages sent before are still valid, so we wait for
            # them.
            self._put(queue, None, outcome)
            concurrent.futures.wait([outcome])
            raise
        except BaseException:
            outcome.cancel()
            raise
        self._put(queue, None, outcome)
        return wait_for_result(outcome)

    def _put(
        self,
        queue: asyncio.Queue[Chunk | None],
        chunk: Chunk | None,
        outcome: concurrent.futures.Future[int],
    ) -> bool:
        """Pass a list of messages to the sending task. Return False if that task has ended."""
        put = self._loop.start(queue.put(chunk))
        waiting: list[concurrent.futures.Future[Any]] = [put, outcome]
        concurrent.futures.wait(waiting, return_when=concurrent.futures.FIRST_COMPLETED)
        put.cancel()
        return not outcome.done()

    @property
    def refusal(self) -> Refused | None:
        """The broker's temporary refusal that holds this sender back, such as `QueueFull`.

        It is None if there is no such refusal, or no connection.
        """
        return self._sender.refusal

    def flush(self) -> None:
        """Wait until every message in flight is confirmed or has failed.

        A message's error is raised by its own call or future, not here.

        Cancellation:
            Ends only the wait.
        """
        self._loop.run(self._sender.flush())

    def close(self) -> None:
        """Accept no more messages, and wait until those in flight are confirmed or have failed.

        Cancellation:
            Ends only the wait. The sender stays closed.
        """
        if not self._loop.over:
            self._loop.run(self._sender.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Relay:
    """Encrypts the messages of an Outbox, and sends them in order until they are confirmed.

    `Client.relay` makes a relay, which works in the background while its block runs. At the end of
    the block it waits up to the client's `close_timeout` for the batches in flight, and the
    remaining messages stay in the Outbox. If an error has ended the relay, it is raised at the end
    of the block.

    Raises:
        StoreError: On entering the block, if the Outbox can't be used, or is in SQLite and has a
            relay already.
        UsageError: On entering the block, if the Outbox has unconfirmed batches that another client
            has sealed.
    """

    def __init__(self, loop: Loop, relay: relaying.Relay) -> None:
        self._loop = loop
        self._relay = relay

    @property
    def confirmed(self) -> int:
        """The number of messages that the broker has confirmed since the relay began."""
        return self._relay.confirmed

    @property
    def active(self) -> bool:
        """Whether this relay is sending. If not, it waits until the Outbox's active relay ends."""
        return self._relay.active

    @property
    def ignored_receipts(self) -> int:
        """The number of receipts that were ignored as forged, or as signed by the wrong client."""
        return self._relay.ignored_receipts

    @property
    def refusal(self) -> Refused | None:
        """The broker's temporary refusal that holds messages back, such as `QueueFull`.

        It is None if there is no such refusal, or no connection.
        """
        return self._relay.refusal

    def run(self, *, http: str | None = None) -> None:
        """Send messages until SIGTERM, Ctrl-C or `stop`, and then let another relay take over.

        Call this method instead of using the relay in a `with` block. It waits while the database
        or the broker is unavailable. The signals are handled only if it is called in the main
        thread.

        Args:
            http: `HOST:PORT` at which to serve `/health/live`, `/health/ready` and `/metrics`.

        Raises:
            StoreError: The Outbox can't be used, and waiting doesn't help: a table or a privilege
                is missing, for example.
            CertificateError: This client's certificate has expired or is revoked.
            CipherMQError: The broker keeps refusing this client, or another error has ended the
                relay.
            UsageError: `http` is malformed or in use, or the relay has been started before.

        Cancellation:
            Ends the relay as `stop` does.
        """
        with stopping_on_signals(self.stop):
            self._loop.run(self._relay.run(http=http))

    def stop(self) -> None:
        """Make `run` return. Any thread and any signal handler may call this."""
        self._relay.stop()

    def drained(self, limit: Seconds | None = None) -> None:
        """Wait until every stored message is confirmed, or is in `Outbox.failed`.

        For messages that ask for receipts, it waits for the receipts instead of the confirms.

        Args:
            limit: How long to wait, or None to wait forever.

        Raises:
            WaitTimeout: `limit` has passed.
            Refused: The broker kept refusing messages until `limit` passed, or refused a relay with
                `patient=False`.
            IdentityError: The only remaining messages were added by another identity.
            CipherMQError: With `patient=False`, a message could not be sent for another reason.
            UsageError: The relay's block has not been entered.

        Cancellation:
            Ends only the wait. The relay goes on.
        """
        self._loop.run(self._relay.drained(limit))

    def __enter__(self) -> Self:
        self._loop.run(self._relay.__aenter__())
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if not self._loop.over:
            self._loop.run(self._relay.__aexit__(None, error, None))


async def _until_none[T](queue: asyncio.Queue[T | None]) -> AsyncIterator[T]:
    while (item := await queue.get()) is not None:
        yield item
