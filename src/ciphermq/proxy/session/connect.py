"""Connects to a backend: resolves its name, opens TCP, sends a PROXY header and starts TLS."""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import os
import socket
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from ciphermq.errors import (
    CipherMQError,
    ConnectFailed,
    HostUnknown,
    TlsFailed,
    WaitTimeout,
)
from ciphermq.proxy.addresses import OUT_OF_RESOURCES
from ciphermq.proxy.model import Backend, ProxyTimeouts
from ciphermq.proxy.session import proxy_header
from ciphermq.proxy.session.endpoint import Endpoint, prepare
from ciphermq.proxy.session.proxy_header import ClientAddress
from ciphermq.proxy.session.tls import TlsContexts


class BrokerAddress(NamedTuple):
    """One resolved address of a broker."""

    family: int
    sockaddr: tuple[Any, ...]


async def connect(
    backend: Backend,
    source: Callable[[], ClientAddress] | None,
    contexts: TlsContexts,
    timeouts: ProxyTimeouts,
) -> Endpoint:
    """Connect to `backend`, and return a connection that is ready for the AMQP handshake.

    `source` gives the client's address, for a backend that expects a PROXY header; None sends the
    proxy's own address. Raises `TransportError`, `ConfigError` or `OSError`: all count as failures
    of the backend.
    """
    end = await _open_tcp(backend, timeouts)
    try:
        if backend.proxy_protocol:
            # A connection that only asks for the broker's version has no client. Put the proxy's
            # own address in the header then, because RabbitMQ ends a connection whose header says
            # UNKNOWN or LOCAL.
            own = ClientAddress(*end.local_address, *end.peer_address)
            end.write(proxy_header.write(backend.proxy_protocol, source() if source else own))
        if backend.tls:
            await _start_tls(end, backend, contexts, timeouts)
    except BaseException:
        end.close(at_once=True)
        raise
    return end


async def _open_tcp(backend: Backend, timeouts: ProxyTimeouts) -> Endpoint:
    """Connect by TCP to the backend's first address that answers."""
    deadline = asyncio.get_running_loop().time() + timeouts.connect
    last: CipherMQError | None = None
    try:
        host = backend.host if backend.dns else backend.address or backend.host
        for address in _parse(host, backend.port) or await _look_up(host, backend, deadline):
            try:
                return await _connect_to(address, timeouts.stall, deadline)
            except OSError as error:
                # Out of descriptors or memory: other addresses would fail too.
                if error.errno in OUT_OF_RESOURCES:
                    raise
                host, port = address.sockaddr[:2]
                last = ConnectFailed(
                    f"backend {backend.name} at {host}:{port} can't be reached: "
                    f"{error.strerror or error}"
                )
    except WaitTimeout as error:
        raise WaitTimeout(
            f"backend {backend.name} at {backend.host}:{backend.port} did not answer within "
            f"{timeouts.connect:g} s"
        ) from error
    raise last or HostUnknown(f"no address is known for {backend.host!r}")


@lru_cache(1024)
def _parse(host: str, port: int) -> Sequence[BrokerAddress]:
    """Return a one-item tuple with the address if `host` is an IP literal, or else an empty one."""
    try:
        version = ipaddress.ip_address(host).version
    except ValueError:
        return ()
    return (BrokerAddress(socket.AF_INET if version == 4 else socket.AF_INET6, (host, port)),)


async def _look_up(host: str, backend: Backend, deadline: float) -> Sequence[BrokerAddress]:
    try:
        async with asyncio.timeout_at(deadline):
            found = await asyncio.get_running_loop().getaddrinfo(
                host, backend.port, type=socket.SOCK_STREAM
            )
    except TimeoutError as error:
        raise WaitTimeout(f"the name {host!r} was not found in time") from error
    except (OSError, UnicodeError) as error:
        raise HostUnknown(
            f"no address is known for {host!r} of backend {backend.name}: {error}"
        ) from error
    return [BrokerAddress(family, address) for family, _, _, _, address in found]


async def _connect_to(address: BrokerAddress, stall: float, deadline: float) -> Endpoint:
    # Use the C type directly. Its wrapper `socket.socket` would add overhead to each call.
    sock: socket.socket = socket.SocketType(  # type: ignore[assignment]
        address.family, socket.SOCK_STREAM
    )
    end = Endpoint(sock, asyncio.get_running_loop())
    try:
        prepare(sock, stall)
        code = sock.connect_ex(address.sockaddr)
        if code == errno.EINPROGRESS:
            try:
                sock.getpeername()  # this succeeds if the connection is already established
            except OSError:
                await end.connected(deadline)
        elif code:
            raise OSError(code, os.strerror(code))
        end.local_address, end.peer_address = sock.getsockname()[:2], address.sockaddr[:2]
    except BaseException:
        # Close without a TCP reset. The broker may have accepted the connection already, and would
        # log a reset as an error.
        end.close()
        raise
    return end


async def _start_tls(
    end: Endpoint, backend: Backend, contexts: TlsContexts, timeouts: ProxyTimeouts
) -> None:
    where = f"backend {backend.name} at {backend.host}:{backend.port}"
    try:
        async with asyncio.timeout(timeouts.egress_tls):
            await end.start_tls(contexts.for_brokers, server_name=backend.host)
    except TimeoutError as error:
        raise WaitTimeout(
            f"{where} did not finish its TLS handshake within {timeouts.egress_tls:g} s"
        ) from error
    except TlsFailed as error:
        raise TlsFailed(f"{where}: {error}") from error
