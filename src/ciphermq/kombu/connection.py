"""The settings of one Kombu connection, from its URL and its transport options.

::

    cmq://HOST:PORT/PREFIX?identity=worker&to=worker,web
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from difflib import get_close_matches
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec

from ciphermq._common import limits
from ciphermq._common.quantities import parse_duration, parse_size, to_seconds
from ciphermq.errors import UsageError
from ciphermq.transport.address import SCHEME

_CONTROL_MAX_AGE: Final = 2.0 * limits.CLOCK_SKEW
"""The default maximum age of a Celery control command, such as `revoke`, in seconds. It must exceed
the allowed clock skew, because a fresh command looks older than it is if its sender's clock is
behind.
"""


class ConnectionSettings(msgspec.Struct, frozen=True):
    """The settings of one Kombu connection: its broker, its identity, and what it accepts."""

    url: str | None = None
    """The broker's URL, or None to use `$CIPHERMQ_URL`, else the identity's URL."""
    prefix: str = ""
    """The prefix of all queue and exchange names."""
    identity: str | None = None
    """The `identity` argument of `ciphermq.connect`."""
    to: tuple[str, ...] = ()
    """The clients that can decrypt the sent messages. If empty, only this identity can."""
    senders: tuple[str, ...] = ()
    """The clients whose messages are accepted. If empty, messages are accepted from this identity
    and from the clients in `to`.
    """
    timeout: float = limits.SEND_TIMEOUT
    """Seconds that a call waits for the broker."""
    max_size: int | None = None
    """The size in bytes above which a received message is refused, or None for no limit."""
    max_age: float | None = None
    """The age in seconds above which a received message is refused, or None for no limit. The age
    counts from the time of sending, or from a task's ETA if that is later.
    """
    control_max_age: float = _CONTROL_MAX_AGE
    """The age in seconds above which a Celery control command, such as `revoke`, is refused.
    `max_age` doesn't apply to these commands.
    """
    strict_routes: bool = True
    """Whether to refuse a message that came by a route that this connection has not declared."""
    dead_letters_from: tuple[str, ...] = ()
    """The queues whose dead letters may be routed to a queue that this application consumes. A
    consumer checks that each message's exchange and routing key lead to the consumed queue. A dead
    letter still has those that led to its original queue, so the check also accepts a route that
    leads to one of the queues named here.
    """


def read_settings(
    url: str, transport_options: Mapping[str, Any] | None = None
) -> ConnectionSettings:
    """Return the settings from a broker URL and Kombu's transport options.

    Raises:
        UsageError: An option is unknown or invalid, or has two different values.
    """
    parts = urlsplit(url)
    if parts.scheme != SCHEME:
        raise UsageError(f"{url!r} is not a broker URL: it must begin with {SCHEME}://")
    given = parse_qsl(parts.query, keep_blank_values=True)
    if unknown := {name for name, _ in given} - _READERS.keys():
        raise UsageError(
            f"the broker's URL has an unknown option {min(unknown)!r}: there are "
            f"{', '.join(_READERS)}"
        )
    # If the URL repeats an option, the last value wins. So a deployment can override an option by
    # appending it to the URL.
    values = {
        name: _read(name, text)
        for name, text in dict(given).items()
        if text or name not in _MAY_BE_EMPTY
    }
    for name, value in _own_options(transport_options or {}).items():
        if values.setdefault(name, value) != value:
            raise UsageError(f"{name} has one value in the URL and another as a transport option")
    prefix = unquote(parts.path).strip("/")
    return ConnectionSettings(
        url=f"{SCHEME}://{parts.netloc}" if parts.netloc else None,
        prefix=f"{prefix}." if prefix else "",
        **values,
    )


def check_one_url(urls: Sequence[str]) -> None:
    """Raise `UsageError` if Kombu was given several failover URLs.

    The CipherMQ client does its own failover, between the servers that a single URL lists.
    """
    different = list(dict.fromkeys(url.strip() for url in urls if url.strip()))
    if len(different) > 1:
        servers = ",".join(dict.fromkeys(urlsplit(url).netloc for url in different))
        raise UsageError(
            f"give one URL, not {len(different)}; it can name several servers: {SCHEME}://{servers}"
        )


def _own_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the parsed values of CipherMQ's transport options.

    Other options are ignored, because they may belong to Kombu or to another transport.
    """
    for name in options.keys() - _TRANSPORT_OPTIONS:
        # Refuse an unknown name that closely resembles one of our options. It is probably a typo,
        # and ignoring it would leave a security check switched off.
        if meant := get_close_matches(str(name).lower(), _TRANSPORT_OPTIONS, n=1, cutoff=0.8):
            raise UsageError(f"there is no transport option {name!r}: write {meant[0]!r}")
    return {
        name: _read(name, value)
        for name, value in options.items()
        if name in _TRANSPORT_OPTIONS and value is not None
    }


def _read(name: str, value: Any) -> Any:
    try:
        return _READERS[name](value)
    except (UsageError, TypeError) as error:
        raise UsageError(f"the broker's option {name}={value}: {error}") from None


def _names(value: str | Sequence[str]) -> tuple[str, ...]:
    text = value if isinstance(value, str) else ",".join(value)
    return tuple(name.strip() for name in text.split(",") if name.strip())


def _seconds(value: Any, above: float = 0) -> float:
    wanted = f"expected a number of seconds above {above:g}, or a duration such as 15m"
    try:
        seconds = parse_duration(value) if isinstance(value, str) else to_seconds(value)
    except UsageError as error:
        raise UsageError(f"{wanted} ({error})") from None
    if isinstance(seconds, bool) or not above < seconds < math.inf:
        raise UsageError(wanted)
    return float(seconds)


def _size(value: Any) -> int:
    size = parse_size(value) if isinstance(value, str) else value
    if isinstance(size, bool) or not 1 <= size < math.inf:
        raise UsageError("expected a number of bytes above 0, or a size such as 10MB")
    return int(size)


def _switch(value: Any) -> bool:
    word = str(value).strip().lower()
    if word not in {"true", "yes", "on", "1", "false", "no", "off", "0"}:
        raise UsageError("expected true or false")
    return word in {"true", "yes", "on", "1"}


_READERS: Final[Mapping[str, Callable[[Any], object]]] = {
    "identity": str,
    "to": _names,
    "timeout": _seconds,
    "senders": _names,
    "max_size": _size,
    "max_age": _seconds,
    "control_max_age": lambda value: _seconds(value, above=limits.CLOCK_SKEW),
    "strict_routes": _switch,
    "dead_letters_from": _names,
}

_MAY_BE_EMPTY: Final = frozenset({"identity", "to", "senders", "timeout", "dead_letters_from"})
"""The options for which an empty value means the default. For the other options an empty value is
an error, because it would silently switch a check off."""

_TRANSPORT_OPTIONS: Final = _READERS.keys() - {"identity", "to", "timeout"}
"""The URL options that can also be given as Kombu transport options. They are the options that
decide which messages a consumer accepts.
"""
