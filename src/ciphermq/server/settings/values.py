"""The types of settings that pydantic doesn't have."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, Final, NamedTuple
from urllib.parse import urlsplit

from pydantic import BeforeValidator, Field, PlainSerializer, PlainValidator
from pydantic_settings import NoDecode

from ciphermq._common import limits
from ciphermq._common.quantities import parse_duration, parse_size
from ciphermq.errors import UsageError

DEFAULT_PORT: Final = 7443
DEFAULT_HTTP_PORT: Final = 7480
_MAX_PORT: Final = 65_535
_LOCAL_NAMES: Final = frozenset({"localhost", "localhost.localdomain"})
_MAX_HOST_LENGTH: Final = 253  # the limit of the DNS
_V1_LEVELS: Final = {"warn": "warning", "trace": "debug"}


class Address(NamedTuple):
    """An address to listen on. Port 0 is any free port."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


def parse_address(value: Any, default_port: int = DEFAULT_PORT) -> Address:
    """Parse ``HOST:PORT``, ``[IPV6]:PORT`` or ``HOST``.

    Raises `ValueError`, which says which part is wrong.
    """
    if isinstance(value, Address):
        return value
    if not isinstance(value, str):
        raise ValueError("an address is text")  # noqa: TRY004  (pydantic collects ValueError only)
    if "://" in value:
        raise ValueError("an address is HOST:PORT, not a URL")
    host, port = _split(value.strip(), str(default_port))
    if not host or any(character.isspace() for character in host):
        raise ValueError("the host is missing or has spaces in it")
    if not port.isascii() or not port.isdigit() or int(port) > _MAX_PORT:
        raise ValueError(f"{port!r} is not a valid port")
    return Address(host, int(port))


def _split(text: str, default_port: str) -> tuple[str, str]:
    """Split an address into host and port, using `default_port` if it has none."""
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or (rest and not rest.startswith(":")):
            raise ValueError("the bracket is not closed, or something other than a port follows it")
        return host, rest[1:] if rest else default_port
    if text.count(":") > 1:
        raise ValueError("put an IPv6 address in brackets, like [::1]:7443")
    host, colon, port = text.partition(":")
    return host, port if colon else default_port


def is_host(text: str) -> bool:
    """Whether `text` has the form of one host name or IP address."""
    return _ip_address(text) is not None or bool(re.fullmatch(r"[\w.-]+", text, re.ASCII))


def is_loopback(host: str) -> bool:
    """Whether a connection to `host` stays on this machine, judged without resolving a name."""
    address = _ip_address(host)
    if address is None:
        return host.lower().removesuffix(".") in _LOCAL_NAMES
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_unspecified


def _ip_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


def parse_hosts(value: Any) -> Any:
    """Parse host names from a list, or from text with commas.

    An entry may be a URL or have a port, as it is when copied from a browser.
    """
    entries = [value] if isinstance(value, str) else value
    if not isinstance(entries, list | tuple) or not all(isinstance(e, str) for e in entries):
        return value
    return [_host_of(name) for entry in entries for name in parse_names(entry)]


def _host_of(text: str) -> str:
    if is_host(text):
        return text
    return urlsplit(text if "://" in text else f"//{text}").hostname or text


def parse_level(value: Any) -> Any:
    """Return a log level in lower case, with the names of 1.x translated."""
    if not isinstance(value, str):
        return value
    level = value.strip().lower()
    return _V1_LEVELS.get(level, level)


def parse_names(value: Any) -> Any:
    """Leave a list as it is; split text (from the environment) at commas."""
    if isinstance(value, str):
        return [name.strip() for name in value.split(",") if name.strip()]
    return value


@dataclass(frozen=True)
class WithUnit:
    """Validates a setting that is a number of `unit`, or text with a unit of its own."""

    parse: Callable[[str, str], float]
    unit: str

    def __call__(self, value: Any) -> Any:
        """Convert text to a number of `unit`; leave any other value to pydantic."""
        try:
            return self.parse(value, self.unit) if isinstance(value, str) else value
        except UsageError as error:
            raise ValueError(str(error)) from None


MillisecondsValue = Annotated[float, BeforeValidator(WithUnit(parse_duration, "ms"))]
SecondsValue = Annotated[float, BeforeValidator(WithUnit(parse_duration, "s"))]
DaysValue = Annotated[float, BeforeValidator(WithUnit(parse_duration, "d"))]
"""Durations: a number in the unit that the type is named after, or text such as ``"1h30m"``."""

MebibytesValue = Annotated[float, BeforeValidator(WithUnit(parse_size, "MiB"))]
"""A size: a number of MiB, or text such as ``"2GB"``."""

HostNames = Annotated[
    tuple[Annotated[str, Field(max_length=_MAX_HOST_LENGTH)], ...],
    NoDecode,
    BeforeValidator(parse_hosts),
]
"""Host names: a list in the file, separated by commas in the environment."""

AddressValue = Annotated[
    Address, NoDecode, PlainValidator(parse_address), PlainSerializer(str, return_type=str)
]
"""An `Address`, written as text. `NoDecode` stops pydantic from parsing an environment variable's
value as JSON.
"""

OptionalAddress = Annotated[
    Address | None,
    NoDecode,
    PlainValidator(lambda value: parse_address(value) if value else None),
    PlainSerializer(lambda value: None if value is None else str(value)),
]
"""Like `AddressValue`, or ``""`` for none."""

HttpAddress = Annotated[
    Address | None,
    NoDecode,
    PlainValidator(lambda value: parse_address(value, DEFAULT_HTTP_PORT) if value else None),
    PlainSerializer(lambda value: None if value is None else str(value)),
]
"""Like `OptionalAddress`, with HTTP's default port."""

Names = Annotated[
    tuple[Annotated[str, Field(min_length=1, max_length=limits.MAX_CLIENT_ID)], ...],
    NoDecode,
    BeforeValidator(parse_names),
]
"""Client ids: a list in the file, separated by commas in the environment."""
