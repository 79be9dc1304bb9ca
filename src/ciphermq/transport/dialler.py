"""Connects to a server."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from ciphermq._common import chance
from ciphermq.errors import (
    CipherMQError,
    ConnectFailed,
    ConnectionLost,
    HostUnknown,
    ProtocolNotOffered,
    ResourceLimit,
    TlsFailed,
    TransportError,
    Unavailable,
)
from ciphermq.protocol.cmq2.frames import Close, Frame, Hello
from ciphermq.protocol.cmq2.rules import Role
from ciphermq.transport import keepalive_thread, sockets, tls_errors
from ciphermq.transport.address import SCHEME, HostPort, format_address, parse_address, split_url
from ciphermq.transport.extensions import TRANSPORTS, TransportExtension
from ciphermq.transport.frame_connection import FrameConnection, OnFrame
from ciphermq.transport.message_connection import OnLost
from ciphermq.transport.options import LinkOptions
from ciphermq.transport.tcp_connection import TcpTlsConnection
from ciphermq.transport.tls import ALPN
from ciphermq.transport.tls_connection import TlsConnection

_NO_SUCH_NAME: Final = frozenset({socket.EAI_NONAME, socket.EAI_NODATA})
"""The DNS errors which mean that a host name does not exist.

Other errors, such as a name server that does not answer, may be temporary.
"""


async def dial(
    url: str,
    context: ssl.SSLContext,
    *,
    hello: Hello,
    on_frame: OnFrame,
    on_lost: OnLost,
    on_writable: Callable[[], None] | None = None,
    server_name: str | None = None,
    options: LinkOptions | None = None,
    order: list[str] | None = None,
) -> FrameConnection:
    """Connect to a server at `url`, exchange HELLOs, and return the connection.

    The server's HELLO is in the result's `hello`. If `url` lists several servers, they are tried in
    the given `order`, or else in a random order, to spread the clients. A server that reports that
    it can't reach its queues is used only when all others have failed.

    `server_name` is the name in the server's certificate, by default the URL's host. `options` has
    the timeouts. Frames that come right after the server's HELLO may reach `on_frame` before this
    returns. `on_lost` is called only for a connection that was returned.

    Raises `ConnectFailed`, `TlsFailed`, `ProtocolNotOffered`, `WaitTimeout`, `ConnectionLost`,
    `NotInstalled`, or the server's own refusal.
    """
    servers = [(each, parse_address(each)) for each in (order[::-1] if order else split_url(url))]
    options = options or LinkOptions()
    if not order:
        chance.jitter.shuffle(servers)
    last_resorts: list[tuple[str, tuple[str, HostPort]]] = []
    errors: list[CipherMQError] = []
    while servers or last_resorts:
        server, (scheme, where) = (servers or last_resorts).pop()
        hello = replace(hello, has_other_servers=bool(servers))
        transport = None
        if scheme != SCHEME:
            transport = TRANSPORTS.get(scheme, needed_by=f"{scheme}://", extension="zmq")
        greeting = _Greeting(hello, on_frame, on_lost, on_writable)
        name = server_name or where[0]
        try:
            sock = await connect_tcp(where, options.connect_timeout)
            if transport is None:
                connection = await _over_tcp(sock, where, context, greeting, name, options)
            else:
                connection = await _over_extension(
                    transport, sock, context, greeting, name, options
                )
        except (TransportError, Unavailable, ResourceLimit) as error:
            errors.append(error)
            if hello.has_other_servers and isinstance(error, Unavailable):
                last_resorts.append((server, (scheme, where)))
        else:
            connection.url = server
            return connection
    raise _error_of_all(errors)


def _error_of_all(errors: list[CipherMQError]) -> CipherMQError:
    """Choose the error to raise when every server has failed.

    The servers were tried in a random order, which must not affect whether the error counts as
    temporary.
    """
    if revocation := next(filter(tls_errors.is_own_revocation, errors), None):
        return revocation
    # If one server has refused this client and another is down, the failure is temporary: the
    # second server may accept the client later.
    outages = [each for each in errors if not _is_refusal(each)]
    last = errors[-1]
    if outages and isinstance(last, TlsFailed):
        # Raise the TLS error, marked as temporary, and not the other server's outage. The caller
        # needs the TLS error to notice when its own CRL has expired.
        last.temporary = True
        return last
    resolved = [each for each in outages if not isinstance(each, HostUnknown)]
    return (resolved or outages or errors)[-1]


def _is_refusal(error: CipherMQError) -> bool:
    if isinstance(error, TlsFailed):
        return not error.temporary
    return isinstance(error, ProtocolNotOffered)


async def _over_tcp(
    sock: socket.socket,
    where: HostPort,
    context: ssl.SSLContext,
    greeting: _Greeting,
    name: str,
    options: LinkOptions,
) -> FrameConnection:
    tls = TcpTlsConnection(
        context, greeting.send_hello, greeting.refused, server_name=name, options=options
    )
    try:
        await asyncio.get_running_loop().create_connection(lambda: tls, sock=sock)
        return await greeting.done
    except OSError as error:
        sock.close()
        raise tls_errors.explain(error, Role.SERVER, format_address(where)) from error
    except asyncio.CancelledError:
        tls.abort()
        raise


async def _over_extension(
    transport: TransportExtension,
    probe: socket.socket,
    context: ssl.SSLContext,
    greeting: _Greeting,
    name: str,
    options: LinkOptions,
) -> FrameConnection:
    """Connect with `transport` to the address that the TCP connection `probe` has reached.

    If no server listens, ZeroMQ retries for ever without reporting an error. So the caller first
    makes the plain TCP connection `probe`, which does report an error in that case.
    """
    try:
        where: HostPort = probe.getpeername()[:2]
    except OSError as error:
        raise ConnectionLost(f"the server at {name} has reset the connection") from error
    finally:
        probe.close()
    tls = transport.connect(
        where, context, greeting.send_hello, greeting.refused, server_name=name, options=options
    )
    try:
        return await greeting.done
    except asyncio.CancelledError:
        tls.abort()
        raise


async def connect_tcp(where: HostPort, limit: float) -> socket.socket:
    """Connect over TCP to the first of the host's addresses that answers.

    `limit` is the timeout in seconds. Raises `ConnectFailed` or `HostUnknown`.
    """
    try:
        async with asyncio.timeout(limit):
            return await sockets.connect(where)
    except TimeoutError as error:
        raise ConnectFailed(f"{format_address(where)} did not answer within {limit:g} s") from error
    except socket.gaierror as error:
        kind = HostUnknown if error.errno in _NO_SUCH_NAME else ConnectFailed
        raise kind(f"no address is known for {where[0]!r}: {error.strerror}") from error
    except ConnectionRefusedError as error:
        raise ConnectFailed(
            f"nothing listens at {format_address(where)}: is the server running?"
        ) from error
    except OSError as error:
        raise ConnectFailed(
            f"{format_address(where)} can't be reached: {error.strerror or error}"
        ) from error


class _Greeting:
    """Exchanges HELLO frames with the server after the TLS handshake.

    The future `done` then gets the connection.
    """

    def __init__(
        self,
        hello: Hello,
        on_frame: OnFrame,
        on_lost: OnLost,
        on_writable: Callable[[], None] | None,
    ) -> None:
        self.done: asyncio.Future[FrameConnection] = asyncio.get_running_loop().create_future()
        self._hello = hello
        self._callers = (on_frame, on_lost, on_writable)

    def send_hello(self, tls: TlsConnection) -> None:
        """Send HELLO after the TLS handshake."""
        if tls.protocol == ALPN:
            connection = FrameConnection(tls)
            connection.attach(partial(self._first_frame, connection), self.refused)
            connection.send(self._hello)
        else:
            tls.abort(
                ProtocolNotOffered(
                    f"the server at {tls.peer} doesn't speak {ALPN}: is it a CipherMQ 2 server?"
                )
            )

    def refused(self, error: CipherMQError | None) -> None:
        """Fail `done`, because the connection has ended before the server's HELLO."""
        if not self.done.done():
            self.done.set_exception(
                error or ConnectionLost("the server closed the connection before its HELLO")
            )

    def _first_frame(self, connection: FrameConnection, frame: Frame) -> None:
        if isinstance(frame, Hello) and not self.done.done():
            connection.attach(*self._callers)
            keepalive_thread.keep_alive(connection)
            self.done.set_result(connection)
        elif isinstance(frame, Close):
            # The server has refused this client. The connection has already stored the CLOSE's
            # error, and reports it when it ends.
            connection.abort()
