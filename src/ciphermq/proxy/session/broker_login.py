"""Logs a client in at a broker, with what the client has sent to the proxy.

If a broker fails before its OpenOk, the client doesn't notice, and the proxy tries the next broker.

RabbitMQ accepts login frames of up to 4,096 bytes, or 8,192 from 4.1 on. If a long token leaves too
little space for the proxy's client properties, they are left out as needed, ``amqpprox_host`` first
and ``amqpprox_client`` last.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from ciphermq._common.telemetry import get_logger
from ciphermq.errors import (
    AmqpFault,
    CipherMQError,
    ConnectionLost,
    TransportError,
    WaitTimeout,
)
from ciphermq.proxy import compiled, limits
from ciphermq.proxy.admission.requests import Admission, ConnectionRequest, Refusal
from ciphermq.proxy.amqp import methods
from ciphermq.proxy.amqp.handshake import (
    AmqpRole,
    ConnectionMethod,
    Handshake,
    HandshakeState,
    Step,
)
from ciphermq.proxy.amqp.properties import (
    capability,
    read_close,
    user_name,
    without,
    write_start_ok,
)
from ciphermq.proxy.amqp.tuning import Tune, fit, least, read_tune, with_tune
from ciphermq.proxy.compiled import Answers, MakeAnswers
from ciphermq.proxy.model import Backend, ProxyTimeouts
from ciphermq.proxy.routing import Router
from ciphermq.proxy.session.client_handshake import ClientHandshake
from ciphermq.proxy.session.connect import connect, describe
from ciphermq.proxy.session.deadline import Deadline
from ciphermq.proxy.session.endpoint import BUFFER, VIEW, Endpoint
from ciphermq.proxy.session.greeting import Greeting
from ciphermq.proxy.session.proxy_header import ClientAddress
from ciphermq.proxy.session.tls import TlsContexts

_log = get_logger("proxy.session")

_HERE: Final = socket.gethostname()
_OWN_PROPERTIES: Final = frozenset(
    {b"amqpprox_client", b"amqpprox_host", b"amqpprox_auth", b"amqpprox_certificate"}
)
"""Client properties that the proxy sets, and that brokers may trust. If a client sends properties
with these names, the proxy removes them.
"""

_OTHERS_MAY_ACCEPT: Final = frozenset({methods.CONNECTION_FORCED, methods.INTERNAL_ERROR})
"""Reply codes of a broker that is stopping or failing. Another broker may accept the client."""
_NODE_LIMITS: Final = ("node connection limit", "limit cannot be queried")
"""RabbitMQ's texts in a Close 530 which mean that another node may still accept the client.

The node has reached its own connection limit, or can't check a limit. Limits of a virtual host or a
user are not listed, because they apply to the whole cluster.
"""

_MOST_CUT_OFF: Final = 2
"""If this many brokers have ended the connection during a client's login, without sending a Close,
the proxy tries no further broker.

By then the login itself is probably at fault. Each further broker would take 3 s to do the same,
and the client would time out.
"""


class Opened(msgspec.Struct, frozen=True):
    """The result of a login that the broker has accepted."""

    open_ok: bytes
    rest: bytes
    """The bytes that the broker sent after OpenOk."""
    frame_max: int = 0
    """The broker's frame-max, if it is lower than the client's; otherwise 0."""
    channel_max: int = 0
    """The channel-max that was sent to the broker; 0 means no limit."""


class Declined(msgspec.Struct, frozen=True):
    """The broker refused this client. The refusal is forwarded, and normally no other broker is
    tried."""

    close: bytes | None
    """The broker's Close frame, or None if the broker just ended the connection. A broker does that
    after a wrong login, if the client is too old to expect a Close.
    """
    elsewhere: bool = False
    """Whether the refusal concerns only this broker, so that another one may accept the client."""


class LoginFailed(Exception):
    """A broker answered, but then ended the handshake.

    The client's data may be the cause, so the broker is not marked as unhealthy.
    """


class LoginCutOff(LoginFailed):
    """The broker ended the connection without a Close, as RabbitMQ does 3 s after a login that it
    can't parse."""


class LimitsChanged(LoginFailed):
    """The broker has lowered its limits since the proxy last connected to it.

    To save a round trip, the proxy had sent its TuneOk before the broker's Tune arrived, based on
    the limits that it remembered. That TuneOk now asks for too much.
    """


class ClientLogin:
    """The StartOk, TuneOk and Open of a client, prepared for sending to a broker."""

    __slots__ = (
        "_added", "_listen_port", "_start_ok", "agreed", "offered", "open", "spare_channel",
        "tune_ok",
    )  # fmt: skip

    def __init__(
        self,
        handshake: ClientHandshake,
        request: ConnectionRequest,
        admission: Admission,
        *,
        spare_channel: bool = False,
    ) -> None:
        """Prepare the login from the client's `handshake`.

        `admission` may replace the client's SASL mechanism and credentials. With `spare_channel`,
        the proxy negotiates one more channel than the client can use, and keeps that channel for
        itself. Raises `Refusal` for a login that would give the client another identity.
        """
        self.spare_channel = spare_channel
        start_ok = handshake.start_ok
        mechanism = admission.mechanism or request.mechanism
        if request.mechanism == mechanism == "EXTERNAL":
            # Don't forward EXTERNAL. The broker would see the proxy's certificate, and take the
            # client for the proxy.
            raise Refusal(
                methods.ACCESS_REFUSED,
                "ACCESS_REFUSED - Login was refused using authentication mechanism EXTERNAL.",
                "denied",
            )
        if mechanism != request.mechanism:
            start_ok = start_ok._replace(mechanism=mechanism)
        if admission.credentials is not None:
            start_ok = start_ok._replace(response=admission.credentials)
        if not _OWN_PROPERTIES.isdisjoint(start_ok.fields):
            kept = without(start_ok.properties, _OWN_PROPERTIES)
            start_ok = start_ok._replace(properties=kept)
        self._start_ok = start_ok
        self.tune_ok = handshake.tune_ok
        self.agreed = handshake.agreed
        """The limits that the client agreed to in its TuneOk."""
        self.offered = handshake.offered
        """The limits that the proxy offered the client in its Tune."""
        self.open = handshake.open
        client = f"{admission.client_name or request.client}:{request.client_port}"
        self._added = {"amqpprox_client": f"{client} TLS" if request.tls else client}
        if request.certificate_name is not None:
            self._added["amqpprox_certificate"] = request.certificate_name
        if admission.auth_reason is not None:
            self._added["amqpprox_auth"] = admission.auth_reason
        self._listen_port = request.listen_port

    def user(self) -> str:
        """Return the user that the client logs in as, or "" if the SASL mechanism doesn't show
        it.
        """
        return user_name(self._start_ok.mechanism, self._start_ok.response)

    def reads_refusals(self) -> bool:
        """Whether the client understands a Close when its login is wrong."""
        return capability(self._start_ok.fields, b"authentication_failure_close")

    def start_ok(self, port: int) -> bytes:
        """Return the StartOk frame to send to a broker. `port` is the connection's local port.

        Before the login, a broker accepts frames of up to 4,096 bytes, and ends a connection that
        sends a larger one. From RabbitMQ 4.1 on, the limit is 8,192 bytes or a configured size. The
        proxy adds client properties of its own, but doesn't know the broker's limit. So it omits
        any of its own properties that would push the frame's size past the next multiple of 4,096.
        """
        added = {**self._added, "amqpprox_host": f"(:{self._listen_port}) {_HERE}:{port}"}
        whole = write_start_ok(self._start_ok, added)
        if len(whole) > limits.AMQP_FIRST_FRAME:
            bare = _size_steps(write_start_ok(self._start_ok, {}))
            while added and _size_steps(whole) != bare:
                added.popitem()
                whole = write_start_ok(self._start_ok, added)
        return whole


def _size_steps(frame: bytes) -> tuple[int, int]:
    """Return the size of the frame and that of its payload, each in steps of 4,096 bytes.

    Up to 4,096 bytes give 0, up to 8,192 give 1, and so on. The payload is measured separately,
    because RabbitMQ applies its size limit to the payload.
    """
    return (len(frame) - 1) // limits.AMQP_FIRST_FRAME, (len(frame) - 9) // limits.AMQP_FIRST_FRAME


class BrokerReply(msgspec.Struct, frozen=True):
    """A broker's answer, OpenOk or a refusal, and the connection to it."""

    backend: Backend
    connection: Endpoint
    answer: Opened | Declined


async def log_in(
    client: ClientLogin,
    vhost: str,
    backends: Sequence[Backend],
    source: Callable[[], ClientAddress],
    deadline: Deadline,
    *,
    router: Router,
    greeting: Greeting,
    tls: TlsContexts,
    timeouts: ProxyTimeouts,
) -> BrokerReply:
    """Try the backends in order, and return the first answer to the client's login.

    `source` returns the client's address. `router` is told which brokers fail, and `greeting` which
    versions and limits they announce. Raises `Refusal` when no broker answers.
    """

    reply: BrokerReply | None = None
    tried = cut_off = 0
    result = "can be reached"
    for backend in backends:
        tried += 1
        handshake = BrokerHandshake(backend, client, deadline, router, greeting, timeouts)
        try:
            try:
                reply = await handshake.run(source, tls)
            except LimitsChanged:
                reply = await handshake.run(source, tls)  # retry with the broker's new limits
        except LoginFailed as error:
            result = "completed the login"
            _log.warning("backend passed over", backend=backend.name, reason=str(error))
            cut_off += isinstance(error, LoginCutOff)
            if cut_off == _MOST_CUT_OFF:
                break
        except (CipherMQError, OSError) as error:
            router.failed(backend, error, asyncio.get_running_loop().time())
        else:
            if isinstance(reply.answer, Opened) or not reply.answer.elsewhere:
                break
            reply.connection.close()
    if reply is None:
        raise Refusal(
            methods.CONNECTION_FORCED,
            f"CONNECTION_FORCED - no broker for vhost '{vhost}' {result}, {tried} tried",
        )
    return reply


class BrokerHandshake:
    """Connects to one broker, and does the client's side of the handshake."""

    __slots__ = (
        "_allowed", "_answers", "_backend", "_client", "_connection", "_deadline", "_done",
        "_greeting", "_handshake", "_router", "_sent", "_timeouts",
    )  # fmt: skip

    def __init__(
        self,
        backend: Backend,
        client: ClientLogin,
        deadline: Deadline,
        router: Router,
        greeting: Greeting,
        timeouts: ProxyTimeouts,
    ) -> None:
        self._backend = backend
        self._client = client
        self._deadline = deadline
        self._router = router
        self._greeting = greeting
        self._timeouts = timeouts
        self._connection: Endpoint
        self._handshake: Handshake
        self._done: asyncio.Future[Opened | Declined]
        self._sent: Tune | None
        """The limits in the proxy's TuneOk, once that is sent."""
        self._allowed: Tune
        """The broker's limits on which the proxy's TuneOk (`_sent`) was based."""
        self._answers: Answers | None = None
        """The C code that runs the handshake, or None when this Python object runs it."""

    async def run(self, source: Callable[[], ClientAddress], tls: TlsContexts) -> BrokerReply:
        """Connect and log in, and return the broker's answer. Call this again to retry.

        Raises `CipherMQError`, `OSError` or `LoginFailed` when another broker should be tried; then
        the connection is closed.
        """
        self._connection = end = await connect(self._backend, source, tls, self._timeouts)
        self._handshake, self._sent = Handshake(AmqpRole.CLIENT), None
        self._done = asyncio.get_running_loop().create_future()
        try:
            if end.peer_address[0] != self._backend.address and self._backend.follows_name:
                self._router.reached_elsewhere(self._backend, end.peer_address[0])
            end.write(methods.PROTOCOL_HEADER)
            frames = self._greeting.frames.get(self._backend.name)
            if frames is not None and compiled.answers is not None and end.is_plain():
                self._expect(compiled.answers, *frames)
            else:
                end.on_readable(self._readable)
                self._deadline.set(self._timeouts.start, HandshakeState.START, self._on_timeout)
            return BrokerReply(self._backend, end, await self._done)
        except BaseException:
            end.close()
            raise

    def _expect(self, make: MakeAnswers, start: bytes, tune: bytes) -> None:
        """Let the C accelerator (`_answers.c`) answer the broker's Start and Tune.

        It does so only if they equal `start` and `tune`, which this broker sent last time.
        """
        end, timeouts = self._connection, self._timeouts
        login = self._client.start_ok(end.local_address[1])
        login += self._tune_ok_open(self._greeting.tunes[self._backend.name])
        steps = (start, login), (tune, b"")
        self._answers = make(
            end.fd, BUFFER, limits.AMQP_FIRST_FRAME, steps, self._on_unexpected_read
        )
        # The C code that runs the handshake doesn't update the deadline after each step. So use the
        # shortest of the steps' timeouts. If that expires, `_catch_up` computes the real deadline.
        soonest = min(timeouts.start, timeouts.tune, timeouts.open_ok)
        self._deadline.set(soonest, HandshakeState.START, self._on_shortest_timeout)
        end.on_readable(self._answers)

    def _on_unexpected_read(self, at: int, size: int, unsent: bytes) -> None:
        """Take over from the C accelerator, which has read unexpected bytes or found that the
        broker has disconnected.
        """
        end = self._connection
        self._catch_up()
        if self._done.done():
            return  # the handshake has failed in the meantime
        if unsent:
            end.write(unsent)
        if size > 0:
            self._handle(VIEW[at:size])
        else:
            if size:
                end.error = end.error or OSError(-size, os.strerror(-size))
            self._on_lost()

    def _on_shortest_timeout(self, _: str) -> None:
        self._catch_up()

    def _catch_up(self) -> None:
        """Take over the handshake from the C accelerator, if it is active."""
        answers, self._answers = self._answers, None
        if answers is None:
            return
        done, moved, *_ = answers.progress()
        seconds, self._handshake.state = (
            (self._timeouts.start, HandshakeState.START),
            (self._timeouts.tune, HandshakeState.TUNE),
            (self._timeouts.open_ok, HandshakeState.OPEN_OK),
        )[done]
        if done:
            self._router.connected(self._backend)
        else:
            self._sent = None
        self._deadline.set_at(moved + seconds, self._handshake.state, self._on_timeout)
        self._connection.on_readable(self._readable)

    def _readable(self) -> None:
        if self._done.done():
            return  # after OpenOk, the session's `Tunnel` reads the socket
        size = self._connection.receive()
        if not size:
            if size is not None:
                self._on_lost()
            return
        self._handle(VIEW[:size])

    def _handle(self, data: memoryview) -> None:
        handshake = self._handshake
        handshake.held += data
        if handshake.state is HandshakeState.START and handshake.held.startswith(b"AMQP"):
            self._fail(ConnectionLost(f"{self._where()} speaks another version of AMQP than 0.9.1"))
            return
        try:
            while handshake.held and not self._done.done() and (step := handshake.next_step()):
                self._on_method(step)
        except AmqpFault as fault:
            sentence = f"{self._where()}: {fault}"
            if handshake.state is HandshakeState.START:
                self._fail(AmqpFault(fault.reply, sentence))
            else:
                self._fail(LoginFailed(sentence))

    def _on_method(self, step: Step) -> None:
        if step.method is ConnectionMethod.START:
            self._on_start(step.payload)
        elif step.method is ConnectionMethod.TUNE:
            self._on_tune(read_tune(step.payload))
        elif step.method is ConnectionMethod.OPEN_OK:
            self._on_open_ok(step.frame)
        else:
            self._on_close(step)

    def _on_start(self, payload: bytes) -> None:
        """Send StartOk. If the broker's limits are known, add TuneOk and Open to save the client a
        round trip."""
        name, greeting = self._backend.name, self._greeting
        self._router.connected(self._backend)
        if greeting.starts.get(name) != payload:
            greeting.started(name, payload)
        known = greeting.tunes.get(name)
        more = b"" if known is None else self._tune_ok_open(known)
        self._connection.write(self._client.start_ok(self._connection.local_address[1]) + more)
        self._deadline.set(self._timeouts.tune, HandshakeState.TUNE, self._on_timeout)

    def _tune_ok_open(self, allowed: Tune) -> bytes:
        """Return the client's TuneOk and Open frames, with lower limits if the broker needs
        them.
        """
        client, self._allowed = self._client, allowed
        self._sent = fit(client.agreed, client.offered, allowed)
        channels = self._sent.channel_max
        if client.spare_channel and 0 < channels < least(
            client.offered.channel_max, allowed.channel_max
        ):
            self._sent = Tune(channels + 1, self._sent.frame_max, self._sent.heartbeat)
        if self._sent == client.agreed:
            return client.tune_ok + client.open
        return with_tune(client.tune_ok, self._sent) + client.open

    def _on_tune(self, allowed: Tune) -> None:
        """Handle the broker's Tune. The proxy may have sent its TuneOk already, to save time."""
        if self._greeting.tunes.get(self._backend.name) != allowed:
            self._greeting.tuned(self._backend.name, allowed)
        self._deadline.set(self._timeouts.open_ok, HandshakeState.OPEN_OK, self._on_timeout)
        if self._sent is None:
            self._connection.write(self._tune_ok_open(allowed))
        elif (
            allowed != self._allowed
            and fit(self._sent, self._client.offered, allowed) != self._sent
        ):
            self._fail(LimitsChanged(f"{self._where()} allows less than before"))

    def _on_open_ok(self, frame: bytes) -> None:
        sent = self._sent.frame_max if self._sent is not None else 0
        lower = sent if sent != self._client.agreed.frame_max else 0
        channels = self._sent.channel_max if self._sent is not None else 0
        self._done.set_result(Opened(frame, self._handshake.rest(), lower, channels))

    def _on_close(self, close: Step) -> None:
        self._connection.write(methods.CLOSE_OK)
        reply, text = read_close(close.payload)
        if reply in _OTHERS_MAY_ACCEPT:
            # A broker that is stopping sends 320, and is then marked as unhealthy. The code 541
            # (internal error) may concern only this virtual host, so the broker's health stays as
            # it is.
            kind = ConnectionLost if reply == methods.CONNECTION_FORCED else LoginFailed
            self._fail(kind(f"{self._where()} closed with {reply} {text}"))
        else:
            elsewhere = reply == methods.NOT_ALLOWED and any(one in text for one in _NODE_LIMITS)
            self._done.set_result(Declined(close.frame, elsewhere))

    def _on_lost(self) -> None:
        state = self._handshake.state
        if state is HandshakeState.TUNE and not self._client.reads_refusals():
            self._done.set_result(Declined(None))
            return
        reason = f": {self._connection.error}" if self._connection.error else ""
        kind = ConnectionLost if state is HandshakeState.START else LoginCutOff
        self._fail(kind(f"{self._where()} ended the connection before its {state}{reason}"))

    def _on_timeout(self, what: str) -> None:
        self._fail(WaitTimeout(f"{self._where()} did not send {what} in time"))

    def _fail(self, error: TransportError | AmqpFault | LoginFailed) -> None:
        if not self._done.done():
            self._done.set_exception(error)

    def _where(self) -> str:
        return describe(self._backend, self._connection.peer_address[0])
