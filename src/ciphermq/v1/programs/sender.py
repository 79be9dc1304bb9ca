"""The sender of CipherMQ 1.x: sends messages to each of its receivers until they are acknowledged.

The sender sends several messages without waiting for their ACKs. If a message gets no ACK, the same
bytes are sent again. An attempt counts as failed if the server refuses the message, doesn't answer
in time, or closes the connection before any ACK. Losing a connection that has delivered an ACK
doesn't count, so a server may be restarted any number of times.

Sample messages go at the pace that the file sets or implies. If the file leaves the pace open, the
user's own text goes at *full speed*: without pauses, and with many messages in flight if the server
can take them. At that speed a queue can fill up, and new messages would take each free place from
the refused ones. So after a failed attempt the sender sends nothing new, and retries the waiting
messages one at a time, oldest first. The speed must not cost messages either, so a message is not
given up before a sender with pauses would have given it up.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import time
import uuid
from collections import deque
from collections.abc import AsyncIterable, Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from ciphermq._common import limits
from ciphermq.errors import (
    ConnectFailed,
    ConnectionLost,
    RemoteProtocolError,
    TransportError,
    Unfinished,
    UnknownReceiver,
    WaitTimeout,
)
from ciphermq.v1.client.connection import V1ClientConnection
from ciphermq.v1.client_settings import Generation, SenderFile
from ciphermq.v1.keys import read_public_key
from ciphermq.v1.limits import MAX_V1_COMMANDS
from ciphermq.v1.message import Dialect
from ciphermq.v1.programs.key_files import ReceiverKeyFiles
from ciphermq.v1.programs.peer import RETRY_PAUSE, Reporter, V1Peer, declare
from ciphermq.v1.protocol import messages
from ciphermq.v1.protocol.codec import show_reply
from ciphermq.v1.protocol.messages import Command, Reply
from ciphermq.v1.seal import seal_message

_UNAVAILABLE: Final = (ConnectFailed, ConnectionLost, WaitTimeout)
"""The errors that occur while a server restarts."""
_FOR_MESSAGE: Final = " for message "
_FULL_SPEED_WINDOW: Final = 200
"""Messages in flight at full speed. They share the server's writes to its disk."""
_PACED_RATE: Final = 90
"""Messages a second that a sender of 1.4.0 reaches with its pauses, rounded down."""


@dataclass(slots=True)
class V1OutgoingMessage:
    """One message to one receiver. It is encrypted once, so each retry sends the same bytes."""

    message_id: str
    receiver: str
    routing_key: str
    sealed: bytes
    group: int
    """The number of the command that carries the message. In 1.4.0, several messages share one
    command."""
    retry_until: float = 0.0
    """The earliest time to give up the message at full speed. A later message has a later time."""
    attempts: int = 0
    due: float = 0.0
    """When the message may be retried, on the monotonic clock."""
    maybe_stored: bool = False
    """Whether an attempt got no answer, so that the server may have stored the message. A later
    refusal doesn't change that."""


class V1Sender:
    """Runs one sender. `acknowledged` and `failed` hold the results, even after an error."""

    def __init__(
        self,
        file: SenderFile,
        peer: V1Peer,
        keys: ReceiverKeyFiles,
        dialect: Dialect,
        say: Reporter,
        *,
        count: int | None = None,
    ) -> None:
        """Prepare the sender. `count` overrides the number of sample messages in `file`."""
        self._file = file
        self._pace = file.pace
        self._peer = peer
        self._keys = keys
        self._dialect = dialect
        self._say = say
        self._count = self._pace.num_messages if count is None else count
        self._window = min(self._pace.max_inflight, MAX_V1_COMMANDS)
        self._batch_size = self._pace.batch_size if file.generation is Generation.V1_4_0 else 1
        self._full_speed = False
        self._server_pipelines = False
        self._failing_keys: set[str] = set()
        """The routing keys that have had no ACK since one of their messages was given up."""
        self._retry_until = 0.0
        """The `retry_until` of the newest message."""
        self._sealing: dict[str, bytes] = {}
        self._new: Iterator[list[V1OutgoingMessage]] = iter(())
        self._retries: deque[V1OutgoingMessage] = deque()
        self._in_flight: dict[str, V1OutgoingMessage] = {}
        self._groups = 0
        self._progress = False
        self.acknowledged = 0
        self.failed: list[str] = []
        """Ids of messages whose attempts all failed."""
        self.without_key: list[str] = []
        """Receivers without a known key."""

    async def run(self, texts: AsyncIterable[Iterable[bytes]] | None = None) -> None:
        """Send the user's `texts`, or else the sample messages that the file describes.

        Each portion of `texts` is sent over a new connection. So no connection is open, and none
        can be lost, while the sender waits for its input.

        Raises `Unfinished` if some messages have failed, a `TransportError` if the server stays
        unavailable, and a `KeyRecordError` (such as `PinnedKeyChanged`) if a receiver's key must
        not be used.
        """
        begun = time.monotonic()
        self._full_speed = texts is not None and self._file.leaves_pace_open
        await self._fetch_keys()
        if self._server_pipelines:
            self._window = _FULL_SPEED_WINDOW
        elif self._full_speed:
            # The Rust server takes one read of at most 4 KiB as one command. A batch may not fit.
            self._window = 1
            self._batch_size = 1
        if texts is None:
            await self._send_all(self._messages())
        else:
            async for portion in texts:
                await self._send_all(self._messages(portion))
        seconds = time.monotonic() - begun
        self._say(
            "done",
            f"Sent {self.acknowledged} messages in {seconds:.2f} seconds",
            acknowledged=self.acknowledged,
            failed=len(self.failed),
            seconds=round(seconds, 3),
        )
        self._check_all_was_done()

    def _check_all_was_done(self) -> None:
        if self.failed:
            named = ", ".join(self.failed[:3]) + (", …" if len(self.failed) > 3 else "")
            raise Unfinished(
                f"{len(self.failed)} of {len(self.failed) + self.acknowledged} messages were not "
                f"acknowledged: {named}"
            )
        if self.without_key:
            raise Unfinished(f"nothing was sent to {', '.join(self.without_key)}: no key is known")

    # --- keys -------------------------------------------------------------------------------

    async def _fetch_keys(self) -> None:
        """Get the receivers' keys from the server, or else from the files of an earlier run."""
        wanted = list(dict.fromkeys(self._file.receiver_client_ids))
        failure: TransportError | None = None
        for attempt in range(self._pace.max_retries):
            if attempt:
                await asyncio.sleep(_backoff(attempt))
            try:
                await self._ask_for_keys([one for one in wanted if one not in self._sealing])
                failure = None
            except _UNAVAILABLE as error:
                failure = error
                self._say("failed", f"Failed to fetch public keys: {error}")
            if len(self._sealing) == len(wanted):
                return
        for receiver in wanted:
            if receiver not in self._sealing and (key := self._keys.load(receiver)) is not None:
                self._sealing[receiver] = key
                self._say("key", f"Using the saved key of {receiver}", receiver=receiver)
        self.without_key = [one for one in wanted if one not in self._sealing]
        if not self._sealing and failure is not None:
            raise failure
        if not self._sealing:
            raise UnknownReceiver(
                f"there is no key of {', '.join(wanted)}, from the server or from an earlier run: "
                "a receiver registers its key when it first runs"
            )

    async def _ask_for_keys(self, receivers: list[str]) -> None:
        connection = await self._connect("for fetching public keys")
        try:
            for receiver in receivers:
                reply = await connection.ask(messages.GetKey(receiver), self._pace.ack_timeout_secs)
                if not isinstance(reply, messages.PublicKeyReply):
                    said = show_reply(reply)
                    self._say("no_key", f"No key of {receiver}: {said}", receiver=receiver)
                    continue
                key = read_public_key(reply.public_key)
                changed = self._keys.take(receiver, key)
                what = "Received a NEW public key" if changed else "Received public key"
                self._say("key", f"{what} for {receiver}", receiver=receiver, changed=changed)
                self._sealing[receiver] = key
            if self._full_speed:
                timeout = self._pace.ack_timeout_secs
                self._server_pipelines = await connection.probe_pipelining(timeout)
        finally:
            await connection.close()

    # --- connections ------------------------------------------------------------------------

    async def _connect(self, purpose: str) -> V1ClientConnection:
        """Connect, and declare the configuration's queues and bindings.

        While the server is unavailable, this retries for ``tcp_connect_timeout_secs``.
        """
        limit = self._pace.tcp_connect_timeout_secs
        deadline = time.monotonic() + limit
        while True:
            try:
                # Little or no time may be left before the deadline. Give the attempt up to a second
                # anyway, so that it fails with its real error and not with a timeout.
                return await self._open(purpose, max(deadline - time.monotonic(), min(limit, 1.0)))
            except _UNAVAILABLE as error:
                if time.monotonic() + RETRY_PAUSE >= deadline:
                    raise
                self._say("away", f"Connection failed: {error}")
            await asyncio.sleep(RETRY_PAUSE)

    async def _open(self, purpose: str, limit: float) -> V1ClientConnection:
        connection = await self._peer.connect(limit)
        try:
            self._say(
                "connected", f"TLS connection established {purpose}. Cipher: {connection.cipher}"
            )
            for binding in self._file.declared:
                await declare(connection, binding, self._say)
        except BaseException:
            connection.abort()
            raise
        return connection

    # --- messages ---------------------------------------------------------------------------

    def _samples(self) -> Iterator[tuple[str, bytes]]:
        """Yield the correlation id and the text of each sample message."""
        for number in range(1, self._count + 1):
            correlation = _new_correlation_id()
            text = self._pace.message.render(
                sender_id=self._peer.client,
                correlation_id=correlation,
                timestamp=f"{datetime.now(UTC).timestamp():.3f}",
                seq=str(number),
            )
            yield correlation, text.encode()

    def _messages(self, texts: Iterable[bytes] | None = None) -> Iterator[V1OutgoingMessage]:
        """Yield a message for each receiver and each text, by default the samples.

        A message is sealed only when it is needed.
        """
        if texts is None:
            contents = self._samples()
        else:
            contents = ((_new_correlation_id(), text) for text in texts)
        for correlation, text in contents:
            now = datetime.now(UTC)
            for receiver, key in self._sealing.items():
                yield self._sealed(text, correlation, receiver, key, now)

    def _sealed(
        self, text: bytes, correlation: str, receiver: str, key: bytes, now: datetime
    ) -> V1OutgoingMessage:
        if self._file.generation is Generation.V1_4_0:
            message_id = str(uuid.uuid4())
        else:
            message_id = f"{self._peer.client}-{correlation}-{receiver}"
        sealed = seal_message(
            text,
            message_id=message_id,
            receiver=receiver,
            public_key=key,
            dialect=self._dialect,
            sent_time=now.isoformat(),
        )
        self._say(
            "encrypted",
            f"Encrypted message {message_id} for {receiver}",
            message_id=message_id,
            receiver=receiver,
        )
        return V1OutgoingMessage(message_id, receiver, self._file.key_for(receiver), sealed, 0)

    def _groups_of(
        self, outgoing: Iterator[V1OutgoingMessage]
    ) -> Iterator[list[V1OutgoingMessage]]:
        """Group the messages into commands: one message each, or up to the batch size in 1.4.0."""
        most = self._batch_size
        group: list[V1OutgoingMessage] = []
        for message in outgoing:
            if group and (len(group) == most or message.routing_key != group[0].routing_key):
                yield self._numbered(group)
                group = []
            group.append(message)
        if group:
            yield self._numbered(group)

    def _with_retry_times(
        self, outgoing: Iterator[V1OutgoingMessage]
    ) -> Iterator[V1OutgoingMessage]:
        """Give each message the time at which a sender with pauses would make its last attempt."""
        pauses = sum(map(_backoff, range(1, self._pace.max_retries)))
        # Each of that sender's attempts can also wait for the pause after a batch.
        pauses += self._pace.max_retries * self._pace.batch_delay_ms / 1000
        self._retry_until = max(self._retry_until, time.monotonic() + pauses)
        for message in outgoing:
            self._retry_until = max(self._retry_until, time.monotonic()) + 1 / _PACED_RATE
            message.retry_until = self._retry_until
            yield message

    def _numbered(self, group: list[V1OutgoingMessage]) -> list[V1OutgoingMessage]:
        self._groups += 1
        for message in group:
            message.group = self._groups
        return group

    # --- sending ----------------------------------------------------------------------------

    async def _send_all(self, outgoing: Iterator[V1OutgoingMessage]) -> None:
        """Send these messages until each one is acknowledged or has failed."""
        if self._full_speed:
            outgoing = self._with_retry_times(outgoing)
        self._new = self._groups_of(outgoing)
        while not await self._send_over_one_connection():
            pass

    async def _send_over_one_connection(self) -> bool:
        """Open a connection, and send the remaining messages over it.

        Return True once each message is acknowledged or has failed, or False if the connection was
        lost before that.
        """
        connection = await self._connect("for sending messages")
        self._progress = False
        try:
            while await self._fill(connection):
                try:
                    async with asyncio.timeout(self._pace.ack_timeout_secs):
                        replies = await connection.hear()
                except TimeoutError:
                    raise WaitTimeout(f"no ACK within {self._pace.ack_timeout_secs:g} s") from None
                for reply in replies:
                    self._handle(reply)
        except (*_UNAVAILABLE, RemoteProtocolError) as error:
            connection.abort()
            self._lost(error)
            return False
        except BaseException:
            connection.abort()
            raise
        await connection.close()
        self._say("closed", "Connection closed")
        return True

    async def _fill(self, connection: V1ClientConnection) -> bool:
        """Send messages up to the in-flight limit. Return whether any answers are outstanding."""
        while len(self._in_flight) < self._window:
            group = await self._next_group()
            if not group:
                break
            self._in_flight.update((message.message_id, message) for message in group)
            connection.say(self._command(group))
            await connection.drain()
            await self._pace_batches(group)
        return bool(self._in_flight)

    async def _next_group(self) -> list[V1OutgoingMessage]:
        """Return the messages for the next command: a retry that is due, or else new messages.

        An empty list means that there is nothing to send until more answers arrive.
        """
        if self._full_speed and self._retries:
            return [] if self._in_flight else await self._oldest_retry()
        if self._full_speed and self._is_retry_in_flight():
            return []
        now = time.monotonic()
        if self._retries and self._retries[0].due <= now:
            return self._numbered([self._retries.popleft()])
        if (group := next(self._new, None)) is not None:
            return group
        if self._retries and not self._in_flight:
            await asyncio.sleep(max(0.0, self._retries[0].due - now))
            return self._numbered([self._retries.popleft()])
        return []

    def _is_retry_in_flight(self) -> bool:
        oldest = next(iter(self._in_flight.values()), None)
        return oldest is not None and oldest.attempts > 0

    async def _oldest_retry(self) -> list[V1OutgoingMessage]:
        """Wait until the oldest waiting message may be retried, and return it as a group."""
        message = min(self._retries, key=lambda each: each.retry_until)
        due = message.due
        if message.routing_key in self._failing_keys:
            # The queue stays full. With whole pauses for each message, a file would take hours.
            due = min(due, message.retry_until)
        await asyncio.sleep(max(0.0, due - time.monotonic()))
        self._retries.remove(message)
        return self._numbered([message])

    async def _pace_batches(self, group: list[V1OutgoingMessage]) -> None:
        """Pause for ``batch_delay_ms`` if `group` completes a batch of new messages."""
        if self._full_speed or group[-1].attempts or not self._pace.batch_delay_ms:
            return
        if self._file.generation is Generation.V1_4_0 or self._groups % self._pace.batch_size == 0:
            await asyncio.sleep(self._pace.batch_delay_ms / 1000)

    def _command(self, group: list[V1OutgoingMessage]) -> Command:
        exchange, key = self._file.exchange_name, group[0].routing_key
        if len(group) == 1:
            return messages.V1Publish(exchange, key, group[0].sealed)
        array = b"[" + b", ".join(message.sealed for message in group) + b"]"
        return messages.V1PublishBatch(exchange, key, array)

    # --- answers ----------------------------------------------------------------------------

    def _handle(self, reply: Reply) -> None:
        if isinstance(reply, messages.StoredReply):
            message = self._in_flight.pop(reply.message_id, None)
            if message is None:
                self._say("unexpected", f"Unexpected ACK for message {reply.message_id}")
                return
            self._progress = True
            self._failing_keys.discard(message.routing_key)
            self.acknowledged += 1
            self._say(
                "acknowledged",
                f"Server ACK received for message {message.message_id}",
                message_id=message.message_id,
            )
            return
        if self._full_speed:
            # A queue that was full is likely to fill up again. Each time, the commands in flight
            # could overtake the refused one.
            self._window = 1
        said = show_reply(reply)
        for message in self._refused_by(reply):
            del self._in_flight[message.message_id]
            self._retry(message, said)

    def _refused_by(self, reply: Reply) -> list[V1OutgoingMessage]:
        """Return the messages that a refusal applies to.

        If the refusal names no message, it applies to the oldest command, because answers come in
        the order of the commands.
        """
        if isinstance(reply, messages.ErrorReply):
            _, named, message_id = reply.reason.rpartition(_FOR_MESSAGE)
            if named and message_id in self._in_flight:
                return [self._in_flight[message_id]]
        oldest = next(iter(self._in_flight.values()), None)
        if oldest is None:
            self._say("unexpected", f"Unexpected server response: {show_reply(reply)}")
            return []
        return [message for message in self._in_flight.values() if message.group == oldest.group]

    def _lost(self, error: Exception) -> None:
        """Queue a lost connection's unanswered messages for resending, ahead of new ones."""
        out, self._in_flight = list(self._in_flight.values()), {}
        self._say("lost", f"Connection lost: {error}", unacknowledged=len(out))
        counts = not self._progress or isinstance(error, WaitTimeout)
        waiting, self._retries = self._retries, deque()
        for message in out:
            message.maybe_stored = True
            if counts:
                self._retry(message, str(error), pause=False)
            else:
                message.due = 0.0
                self._retries.append(message)
        self._retries.extend(waiting)

    def _retry(self, message: V1OutgoingMessage, why: str, *, pause: bool = True) -> None:
        """Count a failed attempt, and schedule the next one if any is left."""
        message.attempts += 1
        fields = {"message_id": message.message_id, "reason": why, "tries": message.attempts}
        attempts = f"{message.attempts}/{self._pace.max_retries}"
        now = time.monotonic()
        has_attempts = message.attempts < self._pace.max_retries
        if has_attempts or now < message.retry_until:
            if has_attempts:
                message.due = now + _backoff(message.attempts) if pause else 0.0
            else:
                message.due = now + _backoff(self._pace.max_retries - 1)
                attempts = f"retrying for another {math.ceil(message.retry_until - now)} s"
            self._retries.append(message)
            self._say(
                "retry", f"No ACK for message {message.message_id} ({attempts}): {why}", **fields
            )
            return
        self.failed.append(message.message_id)
        self._failing_keys.add(message.routing_key)
        if message.maybe_stored:
            why += " (an attempt got no answer, so the message may be stored)"
        self._say(
            "given_up",
            f"Failed to send message {message.message_id} after {message.attempts} attempts: {why}",
            maybe_stored=message.maybe_stored,
            **fields,
        )


def _new_correlation_id() -> str:
    """Return a random id of 128 bits.

    1.x uses only 32 bits, with which a collision among ten thousand messages is a real risk.
    """
    return secrets.token_hex(16)


def _backoff(attempts: int) -> float:
    """Return the seconds to wait after `attempts` failures. It doubles as in 1.x, up to a limit."""
    return min(2.0 ** min(attempts - 1, 32), limits.RECONNECT_BACKOFF_MAX)
