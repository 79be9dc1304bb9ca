"""Serves the health checks and metrics of a client program, at the same paths as the broker."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import Final

from ciphermq.errors import ListenFailed, UsageError
from ciphermq.http.metrics import MEDIA_TYPE
from ciphermq.http.server import HttpServer, Request, Response, text

_ADDRESS: Final = re.compile(r"(?:\[([^]\s]+)\]|([^]:/\s]*)):([0-9]{1,5})")
_LAST_PORT: Final = 65535


def parse_address(address: str, setting: str = "http") -> tuple[str, int]:
    """Return the host and port of ``HOST:PORT``, or raise a `UsageError` that names `setting`."""
    found = _ADDRESS.fullmatch(str(address).strip())
    if found is None or not 0 < int(found[3]) <= _LAST_PORT:
        raise UsageError(f"{setting} is HOST:PORT, such as 127.0.0.1:9464, not {address!r}")
    return found[1] or found[2], int(found[3])


@asynccontextmanager
async def serving_probes(
    address: str, why_not_ready: Callable[[], str | None], metrics: Callable[[], Awaitable[bytes]]
) -> AsyncIterator[None]:
    """Serve at ``HOST:PORT`` while the block runs. Raises `UsageError` if that is not possible."""

    async def answer(request: Request) -> Response:
        if request.path == "/metrics":
            return Response(await metrics(), MEDIA_TYPE)
        if request.path == "/health/ready" and (reason := why_not_ready()) is not None:
            return text(HTTPStatus.SERVICE_UNAVAILABLE, reason)
        if request.path in ("/health/live", "/health/ready"):
            return text(HTTPStatus.OK, "ok")
        return text(HTTPStatus.NOT_FOUND, "Use /health/live, /health/ready or /metrics.")

    server = HttpServer(*parse_address(address), answer)
    try:
        await server.start()
    except (ListenFailed, UnicodeError) as error:
        raise UsageError(f"health and metrics can't be served at {address}: {error}") from error
    try:
        yield
    finally:
        await server.close()
