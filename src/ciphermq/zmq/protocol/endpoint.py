"""Sends and receives multipart messages over one TLS session, and queues the outgoing ones."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final

from ciphermq._common.limits import KIB, MIB
from ciphermq.errors import ConnectionLost, RemoteProtocolError, TransportError, UsageError
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.zmq.protocol import blocks, limits
from ciphermq.zmq.protocol.blocks import Parts, PartsReader, Replaced
from ciphermq.zmq.protocol.packet import Buffer, PacketHeader, PacketKind
from ciphermq.zmq.protocol.session import TlsSession

_OVERHEAD: Final = 8
"""Approximate overhead of a small message in bytes."""

Message = tuple[bytes, ...]
"""The parts of a message to send. It is a tuple, which Python creates faster than a list."""


class SendQueue:
    """Messages that wait to be encrypted, in order."""

    __slots__ = ("_large", "_next_threshold", "messages", "size")

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.size = 0
        """Approximate size in bytes."""
        self._next_threshold = 0
        """The size in bytes that the queue must reach before `put` next advises its caller to send
        the queued messages.
        """
        self._large = False

    def put(self, parts: Sequence[Buffer]) -> int:
        """Add a message. Raises `UsageError` if it is invalid.

        Returns the new size when the caller should consider sending: after the first message, and
        whenever `limits.ZMQ_COALESCE` more bytes are queued. Otherwise returns 0.
        """
        message: Message
        if len(parts) == 1 and type(parts[0]) is bytes:
            message = (parts[0],)
            size = len(parts[0])
        else:
            message = tuple(map(_own, parts))
            if not 1 <= len(message) <= limits.MAX_PARTS:
                raise UsageError(f"a message has 1 to {limits.MAX_PARTS} parts, not {len(message)}")
            size = sum(map(len, message)) + _OVERHEAD * len(message)
        if size >= blocks.LARGE_FROM:
            if size > limits.MAX_ZMQ_MESSAGE:
                raise UsageError(
                    f"a message has at most {limits.MAX_ZMQ_MESSAGE} bytes, not {size}: split it"
                )
            self._large = True
        self.messages.append(message)
        self.size = size = self.size + size + _OVERHEAD
        if size < self._next_threshold:
            return 0
        self._next_threshold = size - size % limits.ZMQ_COALESCE + limits.ZMQ_COALESCE
        return size

    def put_first(self, other: SendQueue, unfinished: list[Message]) -> None:
        """Move the unsent messages of a replaced session to the front of this queue.

        `unfinished` has the messages that the old session had only partly encrypted, which go
        first. `other` is the old session's send queue, which is emptied.
        """
        for message in unfinished:
            size = sum(map(len, message))
            self._large |= size >= blocks.LARGE_FROM
            self.size += size
        self.size += other.size
        self._large |= other._large
        self.messages[:0] = unfinished + other.take()

    def take(self) -> list[Message]:
        """Remove and return all messages."""
        messages, self.messages, self.size, self._large = self.messages, [], 0, False
        self._next_threshold = 0
        return messages

    def chunks(self) -> Iterator[Buffer]:
        """Remove all messages, and yield their encoding in pieces, one for each TLS write."""
        large = self._large
        messages = self.take()
        if not large and len(messages) <= blocks.MAX_BLOCK_MESSAGES:
            yield from _cut(blocks.small(messages))
            return
        for _, chunks in _blocks(messages):
            yield from chunks


MAX_ZMQ_BARE: Final = limits.MAX_ZMQ_FRAME - 64 * KIB
"""Maximum size of a message in the bare protocol, which sends it as one headerless frame.

TLS adds 22 bytes to every 16 KiB.
"""


def check_bare(parts: Sequence[Buffer]) -> None:
    """Raise `UsageError` for a message that the bare (headerless) protocol can't carry.

    The message must have one part. That part can't be empty, because TLS would send nothing, and it
    must fit into one ZeroMQ frame.
    """
    if len(parts) != 1:
        raise UsageError("the bare protocol has no parts: a message is one part")
    if not 0 < len(parts[0]) <= MAX_ZMQ_BARE:
        raise UsageError(
            f"a message of the bare protocol has 1 to {MAX_ZMQ_BARE} bytes, not {len(parts[0])}"
        )


def _own(part: Buffer) -> bytes:
    """Return `part` as immutable bytes, copying it if necessary."""
    if type(part) is bytes:
        return part
    try:
        return bytes(memoryview(part))
    except TypeError:
        raise UsageError(f"a part of a message is bytes, not {type(part).__name__}") from None


def _blocks(messages: list[Message]) -> Iterator[tuple[list[Message], Iterator[Buffer]]]:
    """Split `messages` into groups, each of which is encoded as one block.

    A group is either one large message or several small ones. For each group, yield its messages
    and an iterator over the block's bytes. The iterator gives one piece for each TLS write.
    """
    run: list[Message] = []
    for message in messages:
        if sum(map(len, message)) < blocks.LARGE_FROM:
            run.append(message)
            continue
        yield from _small_blocks(run)
        run = []
        yield [message], blocks.large(message)
    yield from _small_blocks(run)


def _small_blocks(
    messages: list[Message],
) -> Iterator[tuple[list[Message], Iterator[Buffer]]]:
    for at in range(0, len(messages), blocks.MAX_BLOCK_MESSAGES):
        block = messages[at : at + blocks.MAX_BLOCK_MESSAGES]
        yield block, _cut(blocks.small(block))


def _cut(block: Buffer) -> Iterator[Buffer]:
    if len(block) <= limits.ZMQ_CHUNK:
        yield block
        return
    view = memoryview(block)
    for at in range(0, len(view), limits.ZMQ_CHUNK):
        yield view[at : at + limits.ZMQ_CHUNK]


ZMQ_PACKET_OF_CLIENT: Final = MIB
"""The size of the ZeroMQ messages that a client sends when it has at least `ZMQ_BUSY` bytes in
flight. Each ZeroMQ message wakes four threads, so fewer and larger messages are faster. A server
doesn't use this size: it has many sessions, and OpenSSL keeps memory for each session's largest
write.
"""

ZMQ_PACKET_MESSAGES: Final = 524_288
"""Maximum application messages in one ZeroMQ message, which is more than CipherMQ ever sends. An
empty message takes three bytes in TLS and over a hundred in memory."""

ZMQ_BUSY: Final = 2 * MIB
"""A client sends larger ZeroMQ messages once at least this many bytes are unacknowledged.

With less in flight, the server would run out of work while it waits for such a large message to
arrive.
"""


class TlsEndpoint:
    """Sends and receives multipart messages over a `TlsSession`.

    Every error is a `TransportError`, and ends the session.
    """

    def __init__(self, session: TlsSession, waiting: SendQueue, scratch: memoryview) -> None:
        """Create the endpoint. It sends from the queue `waiting`, and decrypts into `scratch`.

        The other sessions of the socket share the buffer `scratch`.
        """
        self.session = session
        self.waiting = waiting
        self.stuck: list[list[Buffer]] = []
        """Encrypted ZeroMQ messages that wait because the socket's send queue was full."""
        self._reader = PartsReader(scratch, limits.MAX_ZMQ_MESSAGE + 5 * limits.MAX_PARTS)
        self._scratch = scratch
        self._chunks: deque[Buffer] = deque()
        self._encrypting: list[Message] = []
        self._sent: deque[tuple[int, int]] = deque()
        """The groups of application messages that were encrypted together and may not be
        acknowledged yet. Each group is a pair of numbers. The first is how many of the session's
        ZeroMQ messages the peer must have acknowledged for the group to count as acknowledged. The
        second is how many application messages the group has.
        """
        self._bare = session.kind is PacketKind.BARE
        client = session.role is Role.CLIENT
        self._large_packet = ZMQ_PACKET_OF_CLIENT if client else limits.ZMQ_PACKET

    @property
    def mid_message(self) -> bool:
        """Whether a message is partly encrypted."""
        return bool(self._chunks)

    @property
    def unacknowledged(self) -> int:
        """The number of messages taken from the send queue that the peer has not acknowledged."""
        done = self.session.acknowledged
        return len(self._encrypting) + sum(count for packet, count in self._sent if packet > done)

    @property
    def announced(self) -> int:
        """The declared size in bytes of the large message that is arriving, or 0 if none is."""
        return self._reader.announced

    @property
    def busy(self) -> bool:
        """Whether there may be something to send besides the queued messages.

        That can be handshake data, the rest of a partly encrypted message, or an acknowledgement.
        """
        session = self.session
        return not session.established or bool(self._chunks) or session.due

    def take_replaced(self) -> Replaced | None:
        """Return the old session that the peer has asked this session to replace, or None.

        This clears the peer's request, so the next call returns None.
        """
        replaced, self._reader.replaced = self._reader.replaced, None
        return replaced

    # --- incoming -----------------------------------------------------------------------------

    def receive(self, head: PacketHeader, body: Sequence[Buffer], now: float) -> list[Parts]:
        """Process a ZeroMQ message, and return the application messages that it completes."""
        session = self.session
        if not session.accept(head, sum(map(len, body)), now):
            return []
        found: list[Parts] = []
        for data in body:
            for at in range(0, len(data), limits.ZMQ_CHUNK):
                session.feed(
                    data if len(data) <= limits.ZMQ_CHUNK else data[at : at + limits.ZMQ_CHUNK]
                )
                if session.established or session.do_handshake():
                    self._drain(found)
                if len(found) > ZMQ_PACKET_MESSAGES:
                    raise self._broken(f"{len(found)} messages at once are too many")
        return [[b"".join(part for (part,) in found)]] if self._bare and found else found

    def _drain(self, found: list[Parts]) -> None:
        session, reader = self.session, self._reader
        if self._bare:
            while size := session.fill(self._scratch):
                found.append([bytes(self._scratch[:size])])
            return
        buffer = reader.free_space()
        try:
            while size := session.fill(buffer):
                found += reader.filled(size)
                if size < len(buffer) and session.pump.error is None:
                    return  # all data is decrypted, and there is no error to raise
                buffer = reader.free_space()
        except RemoteProtocolError as error:
            raise self._broken(str(error)) from error

    def _broken(self, how: str) -> TransportError:
        session = self.session
        who = f"the {session.role.peer.value} at {session.where}"
        return session.fail(ConnectionLost(f"{who} broke the protocol: {how}"))

    # --- outgoing -----------------------------------------------------------------------------

    def replaces(self, old: TlsSession) -> None:
        """Tell the peer, before anything else, that this session replaces `old`."""
        self.session.write(blocks.replaces(Replaced(old.token, old.sent)))
        self.session.gather()

    def closing_messages(self) -> list[list[Buffer]]:
        """End the session, and return its last messages: any unsent ones, then TLS's close_notify.

        Nothing can be encrypted afterwards.
        """
        stuck, self.stuck = self.stuck, []
        self.session.end()
        last = self.session.message()
        return stuck if last is None else [*stuck, last]

    def unfinished(self) -> list[Message]:
        """Return the messages that are not completely encrypted, so that another session can send
        them.
        """
        left, found = len(self._chunks), list[Message]()
        sizes = [(block, sum(1 for _ in chunks)) for block, chunks in _blocks(self._encrypting)]
        for block, size in reversed(sizes):
            if left <= 0:
                break
            found[:0] = block
            left -= size
        return found

    def outgoing(self, *, more: bool = True) -> Iterator[list[Buffer]]:
        """Yield the ZeroMQ messages to send now.

        If `more` is false, only finish the messages that are partly encrypted, and take no new
        message from the send queue.
        """
        session = self.session
        if session.strict:
            self._encrypt(more=more, size=limits.ZMQ_PACKET)
            # With a REQ, a request or an answer must be a single ZeroMQ message, whatever its size.
            # Only frames have a size limit, so put the TLS bytes into several frames.
            while self._chunks:
                session.gather()
                self._encrypt(more=False, size=limits.ZMQ_PACKET)
            if (message := session.message()) is not None:
                yield message
            return
        while True:
            if session.has_capacity:
                # With much data in flight, the peer has enough to work on while a larger ZeroMQ
                # message arrives. Larger messages are more efficient.
                busy = session.untaken >= ZMQ_BUSY
                self._encrypt(more=more, size=self._large_packet if busy else limits.ZMQ_PACKET)
            if (message := session.message()) is None:
                return
            yield message
            if not (self._chunks or (more and self.waiting.messages)):
                return

    def _encrypt(self, *, more: bool, size: int) -> None:
        session, chunks = self.session, self._chunks
        if not session.established:
            return
        if self._bare:
            for (data,) in self.waiting.take():
                session.write(data)
            return
        while size > 0:
            if not chunks:
                if not (more and self.waiting.messages):
                    return
                self._encrypting = self.waiting.messages
                chunks.extend(self.waiting.chunks())
            chunk = chunks.popleft()
            session.write(chunk)
            size -= len(chunk)
            if not chunks:
                sent = self._sent
                while sent and sent[0][0] <= session.acknowledged:
                    sent.popleft()
                sent.append((session.sent + 1, len(self._encrypting)))
                self._encrypting = []
