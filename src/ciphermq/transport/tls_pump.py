"""TLS without sockets: ciphertext and plaintext go through memory.

The TLS support in Python's event loops drops the alert when a handshake fails. A client with an
expired certificate, for example, would only see the connection end. Here every alert is sent, TLS
records are counted, and the transport need not be a socket::

    network ─receive─► incoming BIO ─┐           ┌─► handshake, fill ─► plaintext
                                     ├─ OpenSSL ─┤
    network ◄outgoing─ outgoing BIO ─┘           └─◄ write           ◄─ plaintext

The caller owns the transport and the clock, and drives the connection:

1. A client calls `handshake` first, for its ClientHello; a server waits for the ClientHello to
   arrive.
2. Pass all received bytes to `receive`, then call `handshake` until it returns True, then `fill`.
   Both process what has arrived and return at once; an incomplete record is no error.
3. After every call, send the bytes from `outgoing`: handshake messages, records, an alert. After a
   failed call, send them before closing the connection: they tell the peer why it ended.
4. `end` sends close_notify; `ended` is True once the peer has sent its own. If the transport ends
   without it, the connection was cut: call `receive_eof`, and `fill` raises an error.
5. Once the transport has ended, `release` frees the connection's memory in OpenSSL.

After a TLS 1.3 handshake OpenSSL sends nothing by itself (there is no renegotiation, and this
module requests no key update), so reading never waits for writing, nor writing for reading. A cut
or changed record raises an `ssl.SSLError`, now and at every later call; OpenSSL itself reports it
only once. `tls_errors.explain` turns the error into a sentence that says which side is at
fault.

In TLS 1.3 the server checks the client's certificate after the client has finished its handshake,
so the client gets the server's alert with its first `fill`.
"""

from __future__ import annotations

import contextlib
import ssl
from collections.abc import Callable
from typing import Final

from ciphermq.transport.tls_errors import note_start

Buffer = bytes | bytearray | memoryview

RECORD: Final = 16 * 1024
"""Maximum plaintext in one record (RFC 8446 section 5.1)."""

_START: Final = 2
"""How many bytes it takes to recognise a TLS record: its type, and its version's first byte."""

CHUNK: Final = 4 * RECORD
"""The best size for one `receive` or `write`. Larger sizes waste memory, because OpenSSL's memory
BIOs grow to the largest size used, and never shrink while the connection lives.
"""

_LARGEST_RECORD: Final = 5 + RECORD + 256
"""A record's maximum size with its header and what encryption adds (RFC 8446 section 5.2)."""
NOTHING: Final = memoryview(b"")


class TlsPump:
    """One side of a TLS connection. It raises `ssl.SSLError`, and any error ends the connection."""

    def __init__(self, context: ssl.SSLContext, *, server_name: str | None = None) -> None:
        """Create the client's side if `server_name` is given, and otherwise the server's.

        A client requires the server's certificate to be valid for `server_name`.
        """
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._ssl = context.wrap_bio(
            self._incoming,
            self._outgoing,
            server_side=server_name is None,
            server_hostname=server_name,
        )
        self.outgoing: Callable[[], bytes] = self._outgoing.read
        """A function that removes and returns the encrypted bytes that must be sent now."""
        self._start = b""
        self.unread = NOTHING
        """Bytes from the network, of any size, that `fill` is to decrypt.

        After the handshake, the caller can set this attribute instead of calling `receive`. `fill`
        passes the bytes to OpenSSL as it needs them. That is faster than calling `receive` for each
        `CHUNK`, because OpenSSL would run into an incomplete record at the end of each chunk. The
        caller must call `fill` until it returns less than a full buffer, and may then reuse the
        bytes' memory.
        """
        self.established = False
        """Whether this side has finished its handshake. In TLS 1.3 a server may still refuse the
        client after that, and the client then gets the alert with its first `fill`.
        """
        self.peer_certificate = b""
        """The peer's certificate in DER. It is empty until the handshake is finished, and if the
        peer has sent none.
        """
        self.version = ""
        """The negotiated version, such as ``TLSv1.3``, or "" until the handshake is finished."""
        self.protocol: str | None = None
        """The protocol that both sides agreed on in the finished handshake (ALPN, RFC 7301)."""
        self._released = False
        self.ended = False
        """Whether the peer has sent close_notify."""
        self.records_out = 0
        self.records_in = 0
        self.error: ssl.SSLError | None = None
        """The error that has ended the connection, or None. `fill` and `write` keep raising it."""

    # --- ciphertext -------------------------------------------------------------------------

    def receive(self, data: Buffer) -> None:
        """Give OpenSSL bytes from the network, for `handshake` or `fill` to process."""
        if len(self._start) < _START:
            self._start += bytes(data[:_START])
        self._incoming.write(data)

    @property
    def start(self) -> bytes:
        """The first two bytes that the peer sent."""
        return self._start[:_START]

    def receive_eof(self) -> None:
        """Tell OpenSSL that the network connection has ended."""
        self._incoming.write_eof()

    # --- plaintext --------------------------------------------------------------------------

    def handshake(self) -> bool:
        """Continue the handshake, and return whether it is finished."""
        try:
            self._ssl.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            note_start(error, self._start)
            raise
        self.established = True
        self.peer_certificate = self._ssl.getpeercert(True) or b""
        self.version = self._ssl.version() or ""
        self.protocol = self._ssl.selected_alpn_protocol()
        return True

    def fill(self, buffer: memoryview) -> int:
        """Decrypt into `buffer` until it is full or no input is left. Return the number of bytes.

        If an error follows valid data, this call returns the data and the next call raises the
        error.
        """
        if self.error is not None:
            raise self.error
        read: Callable[[int, memoryview], int] = self._ssl.read  # type: ignore[assignment]
        incoming, undecrypted = self._incoming, self._ssl.pending
        at, size = 0, len(buffer)
        try:
            # Call OpenSSL only if it may have more data. A call that finds nothing costs as much as
            # decrypting a record. Nearly all network reads bring just one record, so an extra call
            # would double the cost.
            while at < size:
                if (waiting := incoming.pending) < _LARGEST_RECORD and (unread := self.unread):
                    self.unread = unread[incoming.write(unread[: CHUNK - waiting]) :]
                elif not (waiting or undecrypted() or incoming.eof):
                    break
                try:
                    got = read(size - at, buffer[at:] if at else buffer)
                except ssl.SSLWantReadError:
                    # The records so far held no application data, only key updates for example. Go
                    # on with the remaining input.
                    if self.unread:
                        continue
                    break
                if not got:
                    self.ended = True
                    break
                at += got
                self.records_in += 1
        except ssl.SSLZeroReturnError:
            self.ended = True
        except ssl.SSLError as error:
            note_start(error, self._start)
            self.error = error  # OpenSSL reports an error only once, so keep it for later calls
            if not at:
                raise
        return at

    def write(self, data: Buffer) -> None:
        # After an error, OpenSSL would wrongly report that the peer has ended the connection. So
        # raise the original error.
        if self.error is not None:
            raise self.error
        if data:
            self._ssl.write(data)
            self.records_out += (len(data) + RECORD - 1) // RECORD

    def end(self) -> None:
        """Send close_notify."""
        if self._released:
            return
        # `unwrap` raises an error if the peer's close_notify has not arrived, or if there is no
        # connection to end. Neither matters here.
        with contextlib.suppress(ssl.SSLError):
            self._ssl.unwrap()

    def release(self) -> None:
        """Free OpenSSL's keys and buffers, because the transport has ended.

        Call this method only once, and don't call `handshake` after it. Afterwards `fill` and
        `write` raise an error, and `end` does nothing.
        """
        del self._ssl
        self._released = True
        self._incoming = self._outgoing = ssl.MemoryBIO()
        self.outgoing = self._outgoing.read
        # An earlier error is replaced too, because its traceback refers to OpenSSL's objects.
        self.error = ssl.SSLEOFError(ssl.SSL_ERROR_EOF, "the connection has ended")
