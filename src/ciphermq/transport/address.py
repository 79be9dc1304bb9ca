"""Addresses of servers: ``cmq://host:port`` or ``zmq+tls://host:port``.

Servers that work on the same queues can share a URL: ``cmq://a:7443,b:7443``.
"""

from __future__ import annotations

from typing import Final
from urllib.parse import urlsplit

from ciphermq.errors import UsageError

SCHEME: Final = "cmq"
"""TLS over TCP."""
ZMQ_SCHEME: Final = "zmq+tls"
"""TLS over ZeroMQ."""

DEFAULT_PORT: Final = 7443
DEFAULT_ZMQ_PORT: Final = 7444

_PORTS: Final = {SCHEME: DEFAULT_PORT, ZMQ_SCHEME: DEFAULT_ZMQ_PORT}

HostPort = tuple[str, int]


def split_url(url: str) -> list[str]:
    """The URL of each server in `url`."""
    scheme, mark, hosts = url.strip().partition("://")
    if not mark:
        return [url]
    start = scheme + mark  # which may stand before each host
    return [start + host.strip().removeprefix(start) for host in hosts.split(",")]


def parse_url(url: str) -> HostPort:
    """Host and port of the first server in `url`. Raises `UsageError` if one of them is invalid."""
    servers = [parse_address(each)[1] for each in split_url(url)]
    return servers[0]


def parse_address(url: str) -> tuple[str, HostPort]:
    """The scheme of a single server's URL, which decides the transport, its host and its port.
    Raises `UsageError`."""
    url = url.strip()  # pasted URLs may have spaces around them
    try:
        parts = urlsplit(url)
        host, port = parts.hostname, parts.port
        (host or "").encode("idna")
    except ValueError as error:
        raise UsageError(f"{url!r} is no server's URL: {error}") from None
    scheme = parts.scheme
    if scheme not in _PORTS:
        raise UsageError(
            f"{url!r} is no server's URL: it must begin with {SCHEME}:// (TCP) or {ZMQ_SCHEME}:// "
            "(ZeroMQ)"
        )
    if parts.path.strip("/") or parts.query or parts.fragment or "@" in parts.netloc:
        raise UsageError(f"{url!r} is no server's URL: only {scheme}://host:port is allowed")
    if not host:
        raise UsageError(f"{url!r} is no server's URL: the host is missing")
    return scheme, (host, _PORTS[scheme] if port is None else port)


def format_address(name: object) -> str:
    """``host:port`` for an address as sockets return it."""
    if not isinstance(name, tuple) or len(name) < 2:
        return str(name) if name else "an unknown address"
    host, port = name[0], name[1]
    return f"[{host}]:{port}" if ":" in str(host) else f"{host}:{port}"
