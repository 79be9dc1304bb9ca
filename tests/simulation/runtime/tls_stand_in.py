"""A stand-in for OpenSSL's connections, whose handshakes would take half of a run's time.

It has the three flights of a TLS 1.3 handshake, with the real certificates, and records of the real
size. It encrypts nothing, and has a checksum where TLS has its tag.
"""

from __future__ import annotations

import ssl
import zlib
from collections.abc import Callable
from typing import Final, NoReturn

import msgspec

from ciphermq.transport.tls_pump import RECORD, Buffer
from simulation.runtime.tls_trust import Refusal, tls_error

_ALERT, _HANDSHAKE, _DATA = 21, 22, 23
_VERSION: Final = b"\x03\x03"
_HEADER: Final = 5
_TAG: Final = 17
_CLOSE_NOTIFY: Final = b"close"

Verify = Callable[[bytes], Refusal | None]
"""Checks the peer's certificate."""


class StandInConnection:
    """Stands for `ssl.SSLObject`."""

    def __init__(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        *,
        server_side: bool,
        certificate: bytes,
        protocols: list[str],
        verify: Verify,
    ) -> None:
        self._incoming, self._outgoing = incoming, outgoing
        self._server_side = server_side
        self._certificate = certificate
        self._protocols = protocols
        self._verify = verify
        self._protocol: str | None = None
        self._peer: bytes | None = None
        self._partial = self._plaintext = b""
        self._sent = self._received = 0
        self._failed = self._closed = self._peer_closed = False

    # --- the handshake --------------------------------------------------------------------------

    def do_handshake(self) -> None:
        if self._peer is not None:
            return
        if not self._sent:
            offered = self._next_flight()[0] if self._server_side else self._protocols
            common = [each for each in self._protocols if each in offered]
            self._protocol = next(iter(common), None)
            self._send_flight(common, self._certificate if self._server_side else b"")
        chosen, peer = self._next_flight()
        if not peer:
            error = tls_error("PEER_DID_NOT_RETURN_A_CERTIFICATE")
            self._fail(error, "TLSV13_ALERT_CERTIFICATE_REQUIRED")
        if (refusal := self._verify(peer)) is not None:
            self._fail(refusal.error(), refusal.alert)
        if not self._server_side:
            self._protocol = next(iter(chosen), None)
            self._send_flight([], self._certificate)
        self._peer = peer

    def _send_flight(self, protocols: list[str], certificate: bytes) -> None:
        body = msgspec.msgpack.encode((protocols, certificate))
        # The listener reads the length of a ClientHello before it starts TLS.
        self._send(_HANDSHAKE, b"\x01" + len(body).to_bytes(3) + body)

    def _next_flight(self) -> tuple[list[str], bytes]:
        return msgspec.msgpack.decode(self._next(_HANDSHAKE)[4:], type=tuple[list[str], bytes])

    def getpeercert(self, _binary: bool) -> bytes | None:
        return self._peer

    def version(self) -> str | None:
        return None if self._peer is None else "TLSv1.3"

    def selected_alpn_protocol(self) -> str | None:
        return self._protocol

    # --- data -----------------------------------------------------------------------------------

    def read(self, most: int, buffer: memoryview) -> int:
        self.do_handshake()
        data = self._plaintext or (b"" if self._peer_closed else self._next(_DATA))
        size = min(most, len(data))
        buffer[:size], self._plaintext = data[:size], data[size:]
        return size

    def pending(self) -> int:
        return len(self._plaintext)

    def write(self, data: Buffer) -> None:
        if self._failed or self._closed:
            raise tls_error("PROTOCOL_IS_SHUTDOWN")
        for at in range(0, len(data), RECORD):
            self._send(_DATA, bytes(data[at : at + RECORD]))

    def unwrap(self) -> None:
        if self._peer is not None and not (self._failed or self._closed):
            self._closed = True
            self._send(_ALERT, _CLOSE_NOTIFY)

    # --- records --------------------------------------------------------------------------------

    def _send(self, kind: int, body: bytes) -> None:
        tag = zlib.crc32(body, self._sent).to_bytes(_TAG)
        self._sent += 1
        self._outgoing.write(
            b"%c%s%s%s%s" % (kind, _VERSION, (len(body) + _TAG).to_bytes(2), body, tag)
        )

    def _next(self, expected: int) -> bytes:
        """The body of the next record; empty for close_notify."""
        self._collect(_HEADER)
        if self._partial[1:3] != _VERSION:
            self._fail(tls_error("WRONG_VERSION_NUMBER"), None)
        self._collect(_HEADER + int.from_bytes(self._partial[3:_HEADER]))
        record, self._partial = self._partial, b""
        kind, body = record[0], record[_HEADER:-_TAG]
        if record[-_TAG:] != zlib.crc32(body, self._received).to_bytes(_TAG):
            error = tls_error("DECRYPTION_FAILED_OR_BAD_RECORD_MAC")
            self._fail(error, "SSLV3_ALERT_BAD_RECORD_MAC")
        self._received += 1
        if (kind, body, expected) == (_ALERT, _CLOSE_NOTIFY, _DATA):
            self._peer_closed = True
            return b""
        if kind == _ALERT:
            self._fail(tls_error(body.decode()), None)
        if kind != expected:
            self._fail(tls_error("UNEXPECTED_MESSAGE"), "SSLV3_ALERT_UNEXPECTED_MESSAGE")
        return body

    def _collect(self, size: int) -> None:
        """Take bytes of the next record until there are `size`, and none beyond, like OpenSSL."""
        if len(self._partial) < size:
            self._partial += self._incoming.read(size - len(self._partial))
        if len(self._partial) < size:
            if self._incoming.eof:
                error = tls_error("UNEXPECTED_EOF_WHILE_READING", ssl.SSLEOFError)
                self._fail(error, "TLSV1_ALERT_DECODE_ERROR")
            raise ssl.SSLWantReadError

    def _fail(self, error: ssl.SSLError, alert: str | None) -> NoReturn:
        if alert is not None and not self._failed:
            self._send(_ALERT, alert.encode())
        self._failed = True
        raise error
