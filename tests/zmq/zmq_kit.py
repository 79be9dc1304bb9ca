"""Helpers for tests of ZeroMQ sockets: an echo server, a fake clock, a raw socket."""

from __future__ import annotations

import contextlib
import math
import ssl
import threading
import time
from pathlib import Path
from typing import Any

import zmq.asyncio

import zmq
from ciphermq.errors import CipherMQError, ConnectionLost, WaitTimeout
from ciphermq.testing.processes import free_port
from ciphermq.zmq import Peer, TlsDealer, TlsRouter, client_context, server_context
from ciphermq.zmq.protocol.packet import PacketKind
from support.security.certificates import Certificates
from support.waiting import TIMEOUT, until


def files(certificates: Certificates, name: str) -> dict[str, Path]:
    return {
        "certificate": certificates.path(name, "crt"),
        "key": certificates.path(name, "key"),
        "authority": certificates.authority.path / "ca.crt",
        "revocations": certificates.authority.path / "crl.pem",
    }


def client(certificates: Certificates, name: str = "alice", **more: Any) -> ssl.SSLContext:
    if not certificates.path(name, "crt").exists():
        certificates.issue(name)
    return client_context(**files(certificates, name), **more)


def server(certificates: Certificates, **more: Any) -> ssl.SSLContext:
    return server_context(**files(certificates, "server"), **more)


def nobody() -> str:
    """Return an address that this process has reserved, and at which nothing listens."""
    return f"tcp://127.0.0.1:{free_port()}"


def bind(sock: TlsDealer | TlsRouter, address: str) -> None:
    """Bind the socket as soon as the port's previous owner has released it."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            sock.bind(address)
            return
        except zmq.ZMQError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.02)


def has_come(sock: TlsDealer | TlsRouter) -> None:
    """Wait until `sock` has an unread packet.

    The lock keeps its background thread away, because a ZeroMQ socket is not thread-safe.
    """
    with sock._lock:
        assert sock.socket.poll(int(TIMEOUT * 1000))


def here(sock: TlsDealer | TlsRouter) -> Any:
    """Return the next message without waiting in `recv`. Control packets may arrive first."""
    while True:
        has_come(sock)
        with contextlib.suppress(WaitTimeout):
            return sock.recv(timeout=0)


def met(router: TlsRouter, dealer: TlsDealer) -> Peer:
    """Exchange a message in each direction, and return the router's peer for `dealer`."""
    dealer.send(b"hello")
    peer, _ = router.recv(timeout=TIMEOUT)
    router.send(peer, b"hello")
    router.flush()
    assert dealer.recv(timeout=TIMEOUT) == b"hello"
    return peer


def quiet(router: TlsRouter, dealer: TlsDealer) -> None:
    """Wait until both have acknowledged everything, so that neither sends anything more."""

    def untaken() -> int:
        speakers = [dealer._machine._current, *(peer.speaker for peer in router.peers)]
        return sum(speaker.session.untaken for speaker in speakers if speaker is not None)

    until(lambda: not untaken(), "all messages are acknowledged")


class Clock:
    """A fake clock for the sockets, which moves only when a test advances it."""

    sleep = staticmethod(time.sleep)

    def __init__(self) -> None:
        # A whole number: otherwise `now + 300 - now` is above 300 on some machines, by rounding.
        self.now = float(math.ceil(time.monotonic()))

    def monotonic(self) -> float:
        return self.now


class Echo:
    """A `TlsRouter` in a thread that sends everything back, with the client's id in front."""

    def __init__(
        self, tls: ssl.SSLContext, *, at: str = "", connects: bool = False, **options: Any
    ) -> None:
        """Bind to the address `at`, or to a free port. With `connects`, connect to `at` instead."""
        self.ends: list[tuple[Peer | None, CipherMQError | None]] = []
        self.router = TlsRouter(
            tls, on_end=lambda peer, error: self.ends.append((peer, error)), **options
        )
        self.address = at
        if connects:
            self.router.connect(at)
        elif at:
            bind(self.router, at)
        else:
            self.address = f"tcp://127.0.0.1:{free_port()}"  # a successor may bind it again
            bind(self.router, self.address)
        self.heard: list[tuple[Peer, list[bytes]]] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._stop.is_set():
            with contextlib.suppress(WaitTimeout, ConnectionLost):
                peer, parts = self.router.recv_multipart(timeout=0.05)
                self.heard.append((peer, parts))
                bare = peer.speaker is not None and peer.speaker.session.kind is PacketKind.BARE
                name = (peer.client or "nobody").encode()
                answer = [b"Got " + parts[0]] if bare else [name, *parts]
                self.router.send_multipart(peer, answer)

    def why(self, part: str) -> str:
        """The reason of a session's end that has `part` in it, once there is one."""
        deadline = time.monotonic() + TIMEOUT
        while time.monotonic() < deadline:
            for _, error in list(self.ends):
                if error is not None and part in str(error):
                    return str(error)
            time.sleep(0.01)
        raise AssertionError(f"no session ended of {part!r}: {self.ends}")

    def die(self) -> None:
        """Close the socket without ending the sessions, as a crash would."""
        self._stop.set()
        self._thread.join()
        self.router.socket.close(linger=0)

    def close(self) -> None:
        self._stop.set()
        self._thread.join()
        self.router.close()


def anonymous(certificates: Certificates) -> ssl.SSLContext:
    """The context of the published example's client, which has no certificate."""
    context = ssl.create_default_context(cafile=certificates.authority.path / "ca.crt")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def handshake(router: TlsRouter, dealer: TlsDealer) -> tuple[Peer, list[bytes]]:
    """Drive both sockets until the dealer's first message arrives; return its peer and parts."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        dealer.flush()
        with contextlib.suppress(WaitTimeout):
            return router.recv_multipart(timeout=0.05)
        with contextlib.suppress(WaitTimeout):
            dealer.recv(timeout=0.05)
    raise AssertionError("no handshake")


def raw(end: Echo, kind: int = zmq.DEALER) -> zmq.Socket[bytes]:
    """A socket without TLS that is connected to `end`."""
    sock = zmq.Context.instance().socket(kind)
    sock.linger, sock.rcvtimeo = 0, int(TIMEOUT * 1000)
    sock.connect(end.address)
    return sock
