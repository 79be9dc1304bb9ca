"""Handles a client from the moment it connects until its session is open.

A PROXY header comes first if the listener requires one, then TLS, then AMQP, where the proxy acts
as a broker. The client gets no connection to a broker until it has sent Open. So a silent or
hostile client costs the proxy only a socket and a small object. Before its Open, a client causes
connections to brokers only if the proxy still has to ask the brokers for their version (see
`Greeting.probe`).

If the C modules are compiled, `_answers.c` sends Start and Tune to a client without TLS that sends
the expected frames. `ClientHandshake.catch_up` then takes over.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from ciphermq._common.limits import KIB, MIB
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import AmqpFault, CipherMQError, ConfigError, ConnectionLost
from ciphermq.proxy import compiled, limits
from ciphermq.proxy.admission.requests import ConnectionRequest, Credentials
from ciphermq.proxy.amqp import methods
from ciphermq.proxy.amqp.handshake import (
    AmqpRole,
    ConnectionMethod,
    Handshake,
    HandshakeState,
    Step,
)
from ciphermq.proxy.amqp.properties import StartOk, read_open, read_start_ok, text_field
from ciphermq.proxy.amqp.tuning import Tune, read_tune
from ciphermq.proxy.compiled import Answers
from ciphermq.proxy.model import Listener, ProxyTimeouts
from ciphermq.proxy.session.deadline import Deadline
from ciphermq.proxy.session.endpoint import BUFFER, VIEW, WAITING, Endpoint
from ciphermq.proxy.session.greeting import Greeting, read_start
from ciphermq.proxy.session.proxy_header import ClientAddress, HeaderReader
from ciphermq.proxy.session.tls import TlsContexts

if TYPE_CHECKING:
    from cryptography import x509

_log = get_logger("proxy.session")


_TOO_MANY_HANDSHAKES: Final = (
    "RESOURCE_ERROR - too many clients with long handshakes at a time: send less, or later"
)


PROXY_HANDSHAKES_TOTAL: Final = 64 * MIB
"""The most bytes that a worker holds in all for clients whose handshakes are unfinished.

Above this total, the proxy refuses clients whose handshake exceeds `PROXY_SMALL_HANDSHAKE`.
"""


class HandshakeBytes:
    """The total bytes that a worker has received from clients whose sessions are not open yet."""

    total = 0

    @classmethod
    def are_too_many(cls) -> bool:
        """Return whether unfinished handshakes together hold more bytes than a worker allows.

        If so, a client whose handshake is larger than `PROXY_SMALL_HANDSHAKE` bytes is refused.
        """
        held = compiled.held() if compiled.held is not None else 0
        return cls.total + held > PROXY_HANDSHAKES_TOTAL


AMQP_NAME: Final = 1024
"""The most characters of a client's `connection_name` that the log and session listings show."""

PROXY_HANDSHAKE_BYTES: Final = 2 * limits.AMQP_FRAME
"""The most bytes that the proxy buffers from a client before the broker has sent OpenOk.

Some clients don't wait for OpenOk, but they send less than one full frame ahead.
"""

PROXY_SMALL_HANDSHAKE: Final = 16 * KIB
"""A client whose handshake has at most this many bytes is accepted even when the worker's memory
for unfinished handshakes is used up.

Real handshakes take half a KiB.
"""


class ClientHandshake:
    """One client's handshake."""

    __slots__ = (
        "_answers", "_connection", "_contexts", "_counted", "_deadline", "_greeting", "_handshake",
        "_listener", "_on_end", "_on_open", "_task", "_timeouts", "agreed",
        "bytes_received", "bytes_sent", "certificate", "certificate_name", "connection_name",
        "frames", "methods_sent", "offered", "open", "reads", "source", "start_ok", "tune_ok",
        "vhost",
    )  # fmt: skip

    def __init__(
        self,
        connection: Endpoint,
        listener: Listener,
        contexts: TlsContexts,
        greeting: Greeting,
        timeouts: ProxyTimeouts,
        deadline: Deadline,
        on_open: Callable[[], None],
        on_end: Callable[[CipherMQError | None], None],
    ) -> None:
        """Prepare the handshake, which begins with `start`.

        `on_open` is called when the client has sent Open. `on_end` is called if the client leaves
        or fails, which can also happen after its Open, while it waits for OpenOk. The argument of
        `on_end` is None if the client sent Close, `ConnectionLost` if it disconnected, and
        `AmqpFault` if it broke the protocol. Any other error means that the client doesn't use the
        protocol that the listener requires.
        """
        self.source: ClientAddress | None = None
        """The client's address from a PROXY header."""
        self.certificate: x509.Certificate | None = None
        """The client's certificate, if TLS has verified one."""
        self.certificate_name: str | None = None
        self.start_ok: StartOk
        self.tune_ok = b""
        self.offered: Tune
        """The limits in the proxy's Tune."""
        self.agreed: Tune
        """The limits in the client's TuneOk."""
        self.open = b""
        self.vhost = ""
        self.connection_name = ""
        self.bytes_received = self.reads = self.frames = 0
        self.bytes_sent = self.methods_sent = 0
        self._counted = 0
        """The bytes that this client has added to `HandshakeBytes.total`."""
        self._connection = connection
        self._listener = listener
        self._contexts = contexts
        self._greeting = greeting
        self._timeouts = timeouts
        self._deadline = deadline
        self._on_open = on_open
        self._on_end = on_end
        self._handshake = Handshake(AmqpRole.BROKER)
        self._task: asyncio.Task[None] | None = None
        self._answers: Answers | None = None
        """The C code that runs the handshake, or None when this Python object runs it."""

    def start(self) -> None:
        if self._listener.proxy_header or self._listener.secure:
            self._deadline.set(self._timeouts.ingress_tls, "the beginning of the connection")
            self._task = asyncio.get_running_loop().create_task(self._before_amqp())
        else:
            self._start_amqp()

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self.catch_up()
        self._connection.pause_reading(WAITING)
        self._uncount()

    @property
    def may_close(self) -> bool:
        """Whether the client can understand a Close, because it has sent a protocol header. Call
        `stop` first."""
        return self._handshake.state is not HandshakeState.HEADER

    def rest(self) -> bytes:
        """Return the bytes that the client sent after its Open.

        This also removes the client's bytes from `HandshakeBytes.total`, the worker's count of the
        memory that unfinished handshakes use.
        """
        self._uncount()
        return self._handshake.rest()

    def request(self, client: str, port: int) -> ConnectionRequest:
        return ConnectionRequest(
            vhost=self.vhost,
            client=client,
            client_port=port,
            connection_name=self.connection_name,
            mechanism=self.start_ok.mechanism,
            credentials=Credentials(self.start_ok.response),
            listen_port=self._listener.port,
            tls=self._connection.tls,
            certificate_name=self.certificate_name,
        )

    # --- before AMQP --------------------------------------------------------------------------

    async def _before_amqp(self) -> None:
        try:
            if self._listener.proxy_header:
                self.source = await self._read_proxy_header()
            if self._listener.secure:
                await self._connection.start_tls(self._contexts.for_clients)
                self.certificate, self.certificate_name = _certificate(self._connection.sock)
        except ConfigError as error:
            _log.error("TLS for clients doesn't work", port=self._listener.port, reason=str(error))
            self._on_end(ConfigError("it uses a TLS port, where TLS isn't set up"))
        except CipherMQError as error:
            self._on_end(error)
        else:
            self._start_amqp()
        finally:
            self._task = None

    async def _read_proxy_header(self) -> ClientAddress | None:
        reader, sock = HeaderReader(), self._connection.sock
        while not reader.done:
            try:
                seen = sock.recv(reader.most, socket.MSG_PEEK)
                if not seen:
                    raise ConnectionLost("the connection ended within its PROXY header")
                reader.take(sock.recv(reader.wants(seen)))
            except BlockingIOError:
                await self._connection.readable()
            except OSError as error:
                raise ConnectionLost(str(error)) from error
        return reader.source

    # --- AMQP ---------------------------------------------------------------------------------

    def _start_amqp(self) -> None:
        properties, connection, timeouts = (
            self._greeting.properties,
            self._connection,
            self._timeouts,
        )
        if (
            compiled.answers is None
            or properties is None
            or properties.product is None
            or not connection.is_plain()
        ):
            self._deadline.set(timeouts.header, HandshakeState.HEADER)
            connection.on_readable(self._readable)
            return
        self.offered = properties.tune
        self._answers = compiled.answers(
            connection.fd,
            BUFFER,
            limits.AMQP_FIRST_FRAME,
            properties.steps,
            self._on_unexpected_read,
        )
        # The C code that runs the handshake doesn't update the deadline after each step. So use the
        # shortest of the steps' timeouts. If that expires, `catch_up` computes the real deadline.
        soonest = min(timeouts.header, timeouts.start_ok, timeouts.tune_ok)
        self._deadline.set(soonest, HandshakeState.HEADER, self._on_shortest_timeout)
        connection.on_readable(self._answers)

    def _on_unexpected_read(self, at: int, size: int, unsent: bytes) -> None:
        """Take over from the C accelerator, which has read unexpected bytes or found that the
        client has disconnected.
        """
        self.catch_up()
        if size <= 0:
            self._leave()
            return
        if unsent:
            self._connection.write(unsent)
        self._handshake.held += VIEW[at:size]
        self._handle_methods()

    def _on_shortest_timeout(self, _: str) -> None:
        self.catch_up()

    def catch_up(self) -> None:
        """Take over the handshake from the C accelerator, if it is active."""
        answers, self._answers = self._answers, None
        if answers is None:
            return
        done, moved, self.reads, size, self.bytes_sent, start_ok = answers.progress()
        self.bytes_received = self._counted = size
        HandshakeBytes.total += size
        self.frames = self.methods_sent = done
        seconds, self._handshake.state = (
            (self._timeouts.header, HandshakeState.HEADER),
            (self._timeouts.start_ok, HandshakeState.START_OK),
            (self._timeouts.tune_ok, HandshakeState.TUNE_OK),
        )[done]
        if start_ok is not None:
            self._take_start_ok(start_ok[7:-1])
        self._deadline.set_at(moved + seconds, self._handshake.state)
        self._connection.on_readable(self._readable)

    def _take_start_ok(self, payload: bytes) -> None:
        self.start_ok = read_start_ok(payload)
        name = text_field(self.start_ok.fields, b"connection_name")
        self.connection_name = name[:AMQP_NAME]

    def _leave(self) -> None:
        self._connection.pause_reading(WAITING)
        self._on_end(ConnectionLost("the client has left"))

    def _readable(self) -> None:
        size = self._connection.receive()
        if not size:
            if size is not None:
                self._leave()
            return
        self.bytes_received += size
        self.reads += 1
        self._counted += size
        HandshakeBytes.total += size
        self._handshake.held += VIEW[:size]
        self._handle_methods()

    def _handle_methods(self) -> None:
        """Answer the methods that have arrived."""
        handshake = self._handshake
        try:
            while handshake.held and not self._task and (step := handshake.next_step()):
                self.frames += 1
                self._on_method(step)
        except AmqpFault as fault:
            self._on_end(fault)
        if self._counted > PROXY_SMALL_HANDSHAKE:
            if HandshakeBytes.are_too_many():
                self._on_end(AmqpFault(methods.RESOURCE_ERROR, _TOO_MANY_HANDSHAKES))
            elif len(handshake.held) > PROXY_HANDSHAKE_BYTES:
                # The client has sent too much without waiting for OpenOk. Stop reading until the
                # session is open, when `Pump.start` resumes it.
                self._connection.pause_reading(WAITING)

    def _uncount(self) -> None:
        HandshakeBytes.total -= self._counted
        self._counted = 0

    def _on_method(self, step: Step) -> None:
        method, frame = step.method, step.frame
        if method is ConnectionMethod.PROTOCOL_HEADER:
            asking = self._greeting.probe(
                lambda backend: read_start(backend, self._contexts, self._timeouts)
            )
            if asking is None:
                self._send_start()
            else:
                self._connection.pause_reading(WAITING)
                self._task = asyncio.get_running_loop().create_task(self._start_after(asking))
        elif method is ConnectionMethod.START_OK:
            self._take_start_ok(frame[7:-1])
            self.offered, frame = self._greeting.tune
            self._send(frame)
            self._deadline.set(self._timeouts.tune_ok, HandshakeState.TUNE_OK)
        elif method is ConnectionMethod.TUNE_OK:
            self.tune_ok = frame
            self.agreed = read_tune(frame[7:-1])
            self._deadline.set(self._timeouts.open, HandshakeState.OPEN)
        elif method is ConnectionMethod.OPEN:
            self.vhost = read_open(frame[7:-1])
            self.open = frame
            self._on_open()
        else:
            self._send(methods.CLOSE_OK)
            self._on_end(None)

    def _send_start(self) -> None:
        self._send(self._greeting.start(self.certificate_name))
        self._deadline.set(self._timeouts.start_ok, HandshakeState.START_OK)

    async def _start_after(self, asking: asyncio.Task[None]) -> None:
        """Send Start to the client once `asking`, which fetches the backends' versions, is done."""
        await asyncio.wait([asking])
        self._task = None
        self._send_start()
        self._connection.on_readable(self._readable)
        self._handle_methods()

    def _send(self, data: bytes) -> None:
        self.bytes_sent += len(data)
        self.methods_sent += 1
        self._connection.write(data)


def _certificate(sock: socket.socket) -> tuple[x509.Certificate | None, str | None]:
    """Return the client's verified certificate and its common name. Either may be missing."""
    der = sock.getpeercert(True) if isinstance(sock, ssl.SSLSocket) else None
    if not der:
        return None, None
    # Imported here, because cryptography takes 9 MB in each worker, and is needed only for clients
    # with certificates.
    from cryptography import x509
    from cryptography.x509.oid import NameOID

    try:
        certificate = x509.load_der_x509_certificate(der)
        names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    except ValueError:  # OpenSSL accepts some certificates that this library doesn't
        return None, None
    return certificate, str(names[-1].value) if names else None
