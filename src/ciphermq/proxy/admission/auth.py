"""Asks the external authentication service about each new session, in protobuf over HTTP.

The messages are amqpprox's (proto3; empty and zero fields are omitted)::

    request   1: vhost string · 2: sasl · 3: client host string · 4: connection name string
    answer    1: result (0 allow, 1 deny) · 2: reason string · 3: sasl, instead of the client's
    sasl      1: mechanism string · 2: credentials bytes

Authentication fails closed, because the service may be all that keeps unauthenticated peers out.
The client is denied if the service is unreachable, times out or sends a malformed answer. A status
other than 200 also denies, whatever the body says (an empty body would mean "allow").
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from ciphermq._common.limits import KIB
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import ProxyError
from ciphermq.proxy import limits
from ciphermq.proxy.admission.requests import Admission, ConnectionRequest, Credentials, Refusal
from ciphermq.proxy.amqp import methods
from ciphermq.proxy.model import AuthService

if TYPE_CHECKING:
    import httpx

_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5


_log = get_logger("proxy.auth")


class AuthReply(NamedTuple):
    """The authentication service's answer about one client."""

    allowed: bool
    reason: str = ""
    mechanism: str | None = None
    credentials: Credentials | None = None


# --- the codec ---------------------------------------------------------------------------------


def encode_request(request: ConnectionRequest, credentials: bytes | None = None) -> bytes:
    """Encode the request. `credentials`, if given, replace the client's own."""
    own = request.credentials if credentials is None else credentials
    sasl = _field(1, request.mechanism.encode()) + _field(2, own)
    return (
        _field(1, request.vhost.encode())
        + _field(2, sasl, always=True)
        + _field(3, request.client.encode())
        + _field(4, request.connection_name.encode())
    )


def decode_answer(data: bytes) -> AuthReply:
    """Decode the service's answer, skipping unknown fields. Raises `ProxyError` if it is
    malformed."""
    result, sasl = _last(data, 1, int) or 0, _last(data, 3, bytes)
    reason = (_last(data, 2, bytes) or b"").decode("utf-8", "replace")
    if result not in (0, 1):
        raise ProxyError(f"result {result} is neither 0 (allow) nor 1 (deny)")
    if sasl is None:
        return AuthReply(result == 0, reason)
    mechanism = (_last(sasl, 1, bytes) or b"").decode("utf-8", "replace")
    return AuthReply(result == 0, reason, mechanism, Credentials(_last(sasl, 2, bytes) or b""))


def _last[Value: (int, bytes)](data: bytes, number: int, kind: type[Value]) -> Value | None:
    """Return a field's value. If it occurs several times, the last one counts."""
    found = [value for at, value in _fields(data) if at == number and isinstance(value, kind)]
    return found[-1] if found else None


def _field(number: int, value: bytes, *, always: bool = False) -> bytes:
    if not value and not always:
        return b""
    return bytes([number << 3 | _BYTES]) + _varint(len(value)) + value


def _varint(value: int) -> bytes:
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def _fields(data: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Yield the number and value of each protobuf field, in order."""
    at = 0
    while at < len(data):
        tag, at = _read_varint(data, at)
        number, kind = tag >> 3, tag & 7
        if kind == _VARINT:
            value, at = _read_varint(data, at)
            yield number, value
            continue
        if kind == _BYTES:
            size, at = _read_varint(data, at)
        elif kind in (_FIXED64, _FIXED32):
            size = 8 if kind == _FIXED64 else 4
        else:
            raise ProxyError(f"a field of wire type {kind}")
        if size > len(data) - at:
            raise ProxyError("it ends in the middle of a field")
        yield number, data[at : at + size]
        at += size


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    value = 0
    for shift in range(0, 64, 7):
        if at >= len(data):
            raise ProxyError("it ends in the middle of a number")
        value |= (data[at] & 0x7F) << shift
        at += 1
        if data[at - 1] < 0x80:
            return value, at
    raise ProxyError("a number of more than 64 bits")


# --- the HTTP client -----------------------------------------------------------------------------


PROXY_AUTH_ANSWER: Final = 64 * KIB
"""Maximum size of the authentication service's answer, which may contain a long token."""

PROXY_AUTH_CONNECTIONS: Final = 32
"""Concurrent requests to the authentication service per worker. Further requests wait."""


class Authenticator:
    """Asks one authentication service, over keep-alive connections."""

    def __init__(self, service: AuthService) -> None:
        self.service = service
        host = f"[{service.host}]" if ":" in service.host else service.host
        target = service.target if service.target.startswith("/") else f"/{service.target}"
        self._url = f"http://{host}:{service.port}{target}"
        self._client: httpx.AsyncClient | None = None

    async def admit(
        self, request: ConnectionRequest, credentials: bytes | None = None
    ) -> Admission:
        """Ask the service about a client, and return its admission with any credentials that the
        service substitutes. Raises `Refusal` (403) if the client is denied.
        """
        try:
            answer = await self._ask(encode_request(request, credentials))
        except ProxyError as error:
            _log.error("authentication service", vhost=request.vhost, reason=str(error))
            raise Refusal(methods.ACCESS_REFUSED, f"ACCESS_REFUSED - {error}", "denied") from error
        if not answer.allowed:
            reason = answer.reason or "the authentication service gives no reason"
            _log.info("denied", vhost=request.vhost, client=request.client, reason=reason)
            raise Refusal(methods.ACCESS_REFUSED, f"ACCESS_REFUSED - {reason}", "denied")
        return Admission(
            mechanism=answer.mechanism,
            credentials=answer.credentials,
            auth_reason=answer.reason or None,
        )

    async def close(self, after: float) -> None:
        """Close the connections in `after` seconds."""
        await asyncio.sleep(after)
        if self._client is not None:
            await self._client.aclose()

    async def _ask(self, question: bytes) -> AuthReply:
        # Imported here, because httpx adds a fifth of a second and 15 MB to a worker's start.
        import httpx

        if self._client is None:
            bounds = httpx.Limits(
                max_connections=PROXY_AUTH_CONNECTIONS,
                max_keepalive_connections=PROXY_AUTH_CONNECTIONS,
            )
            # Ignore http_proxy in the environment (`trust_env=False`), because that setting isn't
            # meant for the authentication service.
            late = limits.PROXY_AUTH_TIMEOUT
            self._client = httpx.AsyncClient(limits=bounds, trust_env=False, timeout=late)
        where = f"{self.service.host}:{self.service.port}"
        headers = {"content-type": "application/octet-stream"}
        try:
            async with asyncio.timeout(limits.PROXY_AUTH_TIMEOUT):
                request = self._client.stream("POST", self._url, content=question, headers=headers)
                async with request as response:
                    body = b""
                    async for chunk in response.aiter_bytes():
                        body += chunk
                        if len(body) > PROXY_AUTH_ANSWER:
                            raise ProxyError(f"the answer of {where} is too long")
        except TimeoutError as error:
            raise ProxyError(f"the authentication service at {where} didn't answer") from error
        except (httpx.HTTPError, httpx.InvalidURL, OSError) as error:
            reason = str(error) or type(error).__name__
            raise ProxyError(
                f"the authentication service at {where} can't be reached: {reason}"
            ) from error
        if response.status_code != 200:
            raise ProxyError(
                f"the authentication service at {where} answered with status {response.status_code}"
            )
        try:
            return decode_answer(body)
        except ProxyError as error:
            raise ProxyError(
                f"the authentication service at {where} gave an answer that can't be read: {error}"
            ) from error
