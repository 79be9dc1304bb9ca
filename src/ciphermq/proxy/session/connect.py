"""Connects to a backend: resolves its name, opens TCP, sends a PROXY header and starts TLS."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import ssl
from collections.abc import Callable, Coroutine
from functools import lru_cache, partial
from typing import Any

from ciphermq.errors import ConnectFailed, HostUnknown, TlsFailed, WaitTimeout
from ciphermq.proxy.addresses import OUT_OF_RESOURCES, format_address, is_ip_address
from ciphermq.proxy.model import Backend, ProxyTimeouts
from ciphermq.proxy.session import proxy_header
from ciphermq.proxy.session.endpoint import Endpoint, prepare
from ciphermq.proxy.session.proxy_header import ClientAddress
from ciphermq.proxy.session.tls import TlsContexts
from ciphermq.transport.happy_eyeballs import NEXT_ADDRESS_DELAY, first_connected
from ciphermq.transport.sockets import SocketAddress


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
    end = await _TcpDial(backend, timeouts).run()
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


def describe(backend: Backend, address: str) -> str:
    """Return the words for a backend in an error message. `address` is the IP address in use."""
    resolved = f" ({address})" if address and address != backend.host else ""
    return f"backend {backend.name} at {format_address((backend.host, backend.port))}{resolved}"


class _TcpDial:
    """One session's attempt to reach a backend by TCP, within the timeout `connect`.

    The backend's known address is tried first. The name is looked up if no address is known, or if
    that address fails or is silent and the backend follows its name.
    """

    __slots__ = (
        "_backend",
        "_deadline",
        "_look_up_deadline",
        "_looking_up",
        "_loop",
        "_timeouts",
        "_tried",
    )

    def __init__(self, backend: Backend, timeouts: ProxyTimeouts) -> None:
        self._backend = backend
        self._timeouts = timeouts
        self._loop = asyncio.get_running_loop()
        self._deadline = self._loop.time() + timeouts.connect
        self._look_up_deadline = self._deadline
        self._looking_up: asyncio.Timeout | None = None
        self._tried: dict[str, OSError | None] = {}
        """The error of each IP address that was tried, or None if the address has not answered."""

    async def run(self) -> Endpoint:
        """Return the connection to the first address that answers."""
        backend = self._backend
        known = _parse(
            backend.host if backend.dns else backend.address or backend.host, backend.port
        )
        try:
            if known is None:
                return await self._by_name()
            if backend.follows_name:
                return await self._known_or_by_name(known)
            return await self._connect_to(known)
        except (OSError, WaitTimeout, HostUnknown) as error:
            if not self._tried:
                raise
            raise self._failure() from error

    async def _known_or_by_name(self, known: SocketAddress) -> Endpoint:
        # Nearly always the known address answers at once. So wait for it here, without the tasks
        # that `first_connected` needs.
        try:
            end = self._begin(known)
        except OSError:
            return await self._by_name()
        winner = None
        try:
            try:
                soon = min(self._deadline, self._loop.time() + NEXT_ADDRESS_DELAY)
                winner = await self._finish(end, known, soon)
            except OSError:
                winner = await self._by_name()
            except WaitTimeout:
                go_on = partial(self._finish, end, known, self._deadline)
                winner = await first_connected([go_on, self._by_name], Endpoint.close, delay=0)
            return winner
        finally:
            if winner is not end:
                end.close()

    async def _by_name(self) -> Endpoint:
        """Look up the backend's name, and connect to one of the addresses not tried yet."""
        attempts: list[Callable[[], Coroutine[Any, Any, Endpoint]]] = [
            partial(self._connect_to, address)
            for address in await self._look_up()
            if address.sockaddr[0] not in self._tried
        ]
        if not attempts:
            raise HostUnknown(f"no address is known for {self._backend.host!r}")
        return await first_connected(attempts, Endpoint.close)

    async def _look_up(self) -> list[SocketAddress]:
        backend = self._backend
        try:
            async with asyncio.timeout_at(self._look_up_deadline) as self._looking_up:
                found = await self._loop.getaddrinfo(
                    backend.host, backend.port, type=socket.SOCK_STREAM
                )
        except TimeoutError as error:
            raise WaitTimeout(
                f"the name {backend.host!r} of backend {backend.name} was not found within "
                f"{self._timeouts.connect:g} s"
            ) from error
        except (OSError, UnicodeError) as error:
            raise HostUnknown(
                f"no address is known for {backend.host!r} of backend {backend.name}: {error}"
            ) from error
        finally:
            self._looking_up = None
        return [SocketAddress(family, address) for family, _, _, _, address in found]

    async def _connect_to(self, address: SocketAddress) -> Endpoint:
        if self._tried and self._loop.time() >= self._deadline:
            raise WaitTimeout("no time is left for this address")
        end = self._begin(address)
        try:
            return await self._finish(end, address, self._deadline)
        except BaseException:
            # Close without a TCP reset. The broker may have accepted the connection already, and
            # would log a reset as an error.
            end.close()
            raise

    def _begin(self, address: SocketAddress) -> Endpoint:
        """Return a socket that has begun to connect to `address`."""
        self._tried[address.sockaddr[0]] = None
        end = None
        try:
            # Use the C type directly. Its wrapper `socket.socket` would add overhead to each call.
            sock: socket.socket = socket.SocketType(  # type: ignore[assignment]
                address.family, socket.SOCK_STREAM
            )
            end = Endpoint(sock, self._loop)
            prepare(sock, self._timeouts.stall)
            code = sock.connect_ex(address.sockaddr)
            if code and code != errno.EINPROGRESS:
                raise OSError(code, os.strerror(code))
        except OSError as error:
            self._note_failure(address, error)
            if end is not None:
                end.close()
            raise
        return end

    async def _finish(self, end: Endpoint, address: SocketAddress, deadline: float) -> Endpoint:
        """Wait until `end` is connected, and return it. Raises `OSError` or `WaitTimeout`."""
        try:
            try:
                end.sock.getpeername()  # this succeeds if the connection is already established
            except OSError:
                await end.connected(deadline)
            end.local_address = end.sock.getsockname()[:2]
        except OSError as error:
            self._note_failure(address, error)
            raise
        end.peer_address = address.sockaddr[:2]
        return end

    def _note_failure(self, address: SocketAddress, error: OSError) -> None:
        self._tried[address.sockaddr[0]] = error
        # The known address has refused, so the session could go on to the farm's next backend. A
        # name server that hangs must not hold it up. If the look-up is merely slow, the supervisor
        # finds the new address for later sessions.
        self._look_up_deadline = min(self._look_up_deadline, self._loop.time() + NEXT_ADDRESS_DELAY)
        if self._looking_up is not None and not self._looking_up.expired():
            self._looking_up.reschedule(self._look_up_deadline)

    def _failure(self) -> Exception:
        """Return the error that names each address that was tried, and how it has failed."""
        sentences = []
        for address, error in self._tried.items():
            where = describe(self._backend, address)
            if error is None:
                sentences.append(f"{where} did not answer within {self._timeouts.connect:g} s")
            elif error.errno in OUT_OF_RESOURCES:
                return OSError(error.errno, error.strerror)  # the backend is not at fault
            else:
                sentences.append(f"{where} can't be reached: {error.strerror or error}")
        kind = WaitTimeout if None in self._tried.values() else ConnectFailed
        return kind("; ".join(sentences))


@lru_cache(1024)
def _parse(host: str, port: int) -> SocketAddress | None:
    """Return the address if `host` is an IP literal, or else None."""
    if not is_ip_address(host):
        return None
    return SocketAddress(socket.AF_INET6 if ":" in host else socket.AF_INET, (host, port))


async def _start_tls(
    end: Endpoint, backend: Backend, contexts: TlsContexts, timeouts: ProxyTimeouts
) -> None:
    where = describe(backend, end.peer_address[0])
    try:
        async with asyncio.timeout(timeouts.egress_tls):
            await end.start_tls(contexts.for_brokers, server_name=backend.host)
    except TimeoutError as error:
        raise WaitTimeout(
            f"{where} did not finish its TLS handshake within {timeouts.egress_tls:g} s"
        ) from error
    except TlsFailed as error:
        remedy = ""
        if isinstance(error.__cause__, ssl.SSLCertVerificationError):
            remedy = (
                ". Name its CA with TLS EGRESS CA_CERT_FILE, and use a host name that its "
                "certificate has. TLS EGRESS VERIFY_MODE NONE switches the check off"
            )
        raise TlsFailed(f"{where}: {error}{remedy}") from error
