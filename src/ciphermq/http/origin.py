"""Refuses requests that a hostile web site makes a browser send.

A page from any site can have the browser send requests to a server on loopback. But the browser
states the host name that it asks for (``Host``) and the site whose page asks (``Origin``):

1. DNS rebinding: a hostile site lets its own name resolve to 127.0.0.1, so that the browser takes
   this server for that site. The requests then have the site's name in ``Host``. So the host must
   be an IP address, ``localhost``, this machine's own name, or one that the operator has
   configured.
2. Cross-site requests: these name the hostile site in ``Origin``. So it must match ``Host``.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Collection
from functools import cache
from http import HTTPStatus
from typing import Final
from urllib.parse import urlsplit

from ciphermq.http.server import Refusal, Request

_LOCALHOST: Final = "localhost"
_PROXY_HEADERS: Final = ("forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-real-ip")


def check_reader(request: Request, names: Collection[str] = ()) -> None:
    """Apply `check_browser` to a request for metrics or health, but only if a browser sent it.

    Scrapers may know this machine by any name, so their requests are not checked. A browser is
    recognised by the ``Accept-Language`` header, which browsers always send, or by ``Origin``.
    """
    if "accept-language" in request.headers or "origin" in request.headers:
        check_browser(request, names)


def check_browser(request: Request, names: Collection[str] = ()) -> None:
    """Raise `Refusal` unless the request's ``Host`` and ``Origin`` name this server.

    `names` are further host names that the operator has allowed.
    """
    host = request.headers.get("host", "")
    if not _is_ours(_hostname(host), names):
        raise Refusal(
            HTTPStatus.MISDIRECTED_REQUEST,
            "Unknown host name: use the server's IP address. A broker also answers to the names "
            "in http.hosts",
        )
    origin = request.headers.get("origin")
    if origin is not None and urlsplit(origin).netloc.lower() != host.lower():
        raise Refusal(HTTPStatus.FORBIDDEN, "Cross-origin requests are not allowed")


def is_near(request: Request) -> bool:
    """Return whether a request comes from this machine, as far as that can be determined.

    Behind a reverse proxy, all requests seem to come from this machine. So the request must also
    have a loopback name in ``Host``, and none of the headers that proxies add.
    """
    forwarded = any(name in request.headers for name in _PROXY_HEADERS)
    name = _hostname(request.headers.get("host", ""))
    return is_loopback(request.peer) and is_loopback(name) and not forwarded


def is_loopback(address: str) -> bool:
    """Whether `address` is a loopback address or ``localhost``."""
    try:
        return ipaddress.ip_address(address.partition("%")[0]).is_loopback
    except ValueError:
        return address == _LOCALHOST


def _hostname(host: str) -> str:
    try:
        return urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return ""


def _is_ours(name: str, names: Collection[str]) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return (
            name == _LOCALHOST
            or name in _own_host_names()
            or name in {each.lower() for each in names}
        )
    return True


@cache
def _own_host_names() -> frozenset[str]:
    """This machine's own host name."""
    return frozenset({socket.gethostname().lower()} - {""})


BROKER_HEADER: Final = "CipherMQ-Broker"
"""The response header that identifies the broker. With two brokers on one machine, only one gets
the HTTP port, so a caller must be able to tell which one has answered."""
