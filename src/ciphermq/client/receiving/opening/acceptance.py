"""What a receiver accepts: from which senders, by which routes, and how large.

A signature proves who sent a batch and by which route. But the broker chooses which queue delivers
the batch, and any client of the CA can seal a batch for any other. So a receiver states what it
expects. Senders and routes are checked on the signed header, before anything is decrypted or
fetched.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from ciphermq._common import patterns
from ciphermq.client.payloads.headers import manifest_in
from ciphermq.errors import RouteNotAllowed, UsageError
from ciphermq.protocol import bitmap, ids
from ciphermq.protocol.bitmap import Bitmap
from ciphermq.protocol.body import Messages
from ciphermq.protocol.envelope import Header

type Routes = str | Iterable[str | tuple[str, str]]
"""Accepted routes. Each is ``"QUEUE"``, ``"queue:QUEUE"``, ``"exchange:NAME"``,
``"exchange:NAME:KEY"`` or ``(NAME, KEY)``. In a name, ``*`` stands for any characters; a key is a
topic pattern.
"""

type Senders = str | Iterable[str]
"""Accepted senders. Each is a client, a group whose members count, or a pattern with ``*``."""

_ANY_KEY: Final = "#"
_PLAIN_QUEUE: Final = re.compile(r"[^\s:,#]+")
"""A queue name that needs no `queue:` prefix. A route with other characters is more likely a
mistyped exchange or a list.
"""


class _AcceptedRoute(NamedTuple):
    exchange: str
    """A pattern of exchange names, or empty for the default exchange."""
    key: str
    """A pattern of queues for the default exchange, otherwise a topic pattern."""

    def matches(self, header: Header) -> bool:
        if not self.exchange:
            return any(patterns.matches(self.key, queue) for queue in named_queues(header))
        return (
            bool(header.exchange)
            and patterns.matches(self.exchange, header.exchange)
            and patterns.matches_topic(self.key, header.routing_key)
        )


@dataclass(frozen=True, slots=True)
class Acceptance:
    """The routes, senders and size that one receiver accepts.

    None means no restriction, except that a batch must not be signed for another queue.
    """

    routes: tuple[_AcceptedRoute, ...] | None = None
    clients: tuple[str, ...] | None = None
    """Name patterns of the accepted senders. The members of `groups` are accepted too."""
    groups: tuple[str, ...] = ()
    max_size: int | None = None

    @classmethod
    def of(cls, routes: Routes | None, senders: Senders | None, max_size: int | None) -> Acceptance:
        """Check the arguments of `Client.receiver`; raise `UsageError` for a mistake in them.

        A mistake must stop the program here, because later it would dead-letter the whole queue.
        """
        if max_size is not None and (type(max_size) not in (int, float) or not max_size >= 0):
            raise UsageError(f"max_size is a number of bytes, not {max_size!r}")
        if isinstance(routes, tuple) and [type(each) for each in routes] == [str, str]:
            raise UsageError(
                f"routes={routes!r} could be two routes, or an exchange and a key: write a list"
            )
        accepted = None if routes is None else tuple(map(_route, _entries("routes", routes)))
        if senders is None:
            return cls(accepted, max_size=max_size)
        names = [_sender(each) for each in _entries("senders", senders)]
        groups = tuple(name for name in names if "/" in name)
        return cls(accepted, tuple(name for name in names if "/" not in name), groups, max_size)

    def check_route(self, header: Header, queue: str) -> None:
        """Raise `RouteNotAllowed` unless `queue` may deliver a batch with this signed route."""
        if self.routes is not None:
            if not any(route.matches(header) for route in self.routes):
                raise RouteNotAllowed(
                    f"{header.sender!r} sent the batch to {_describe_route(header)}, which is not "
                    "among this receiver's routes"
                )
        # Only the broker knows an exchange's bindings. A dead-letter queue also holds the batches
        # that were refused for their route, and its receivers sign no receipts.
        elif not (
            header.exchange or queue in named_queues(header) or queue.startswith(ids.DEAD_PREFIX)
        ):
            raise RouteNotAllowed(
                f"{header.sender!r} sent the batch to {_describe_route(header)}, not to {queue!r}. "
                f"If {queue!r} is meant to get such messages, as a retry queue is, name that route "
                "in `routes=` (--route), and redrive the dead letter"
            )

    def accepts_client(self, sender: str) -> bool:
        """Return whether `sender` is accepted by name or pattern, without looking at groups."""
        return self.clients is None or any(patterns.matches(each, sender) for each in self.clients)

    def too_large(self, messages: Messages) -> Bitmap:
        """Return a bitmap of the messages that are larger than `max_size`.

        A payload that is sent in chunks has not been fetched yet, so its declared size is used.
        """
        most = self.max_size
        if most is None:
            return 0
        if len(messages) == 1 and (manifest := manifest_in(messages.properties(0))):
            return int(manifest.size > most)
        if len(messages.plaintext) <= most:
            return 0
        return bitmap.of(index for index, size in enumerate(messages.sizes) if size > most)


EVERYTHING: Final = Acceptance()


def named_queues(header: Header) -> tuple[str, ...]:
    """Return the queues that the sender has addressed the batch to, or none for an exchange."""
    if header.exchange:
        return ()
    if header.routing_key:
        return (header.routing_key,)
    return tuple(ref.client for ref in header.receivers)


def _describe_route(header: Header) -> str:
    """Return a batch's signed route, in the form that `routes=` takes."""
    if header.exchange:
        return f"exchange:{header.exchange}:{header.routing_key}"
    return ", ".join(f"queue:{queue}" for queue in named_queues(header))


def _entries(argument: str, given: str | Iterable[object]) -> list[object]:
    if not isinstance(given, Iterable):
        raise UsageError(f"{argument} is a list, not {given!r}")
    entries: list[object] = [given] if isinstance(given, str) else list(given)
    if not entries:
        raise UsageError(f"{argument} is empty, so every message would become a dead letter")
    return entries


def _route(entry: object) -> _AcceptedRoute:
    match entry:
        case str() if entry.startswith("exchange:"):
            name, has_key, key = entry.removeprefix("exchange:").partition(":")
            if name:
                return _AcceptedRoute(name, key if has_key else _ANY_KEY)
        case str() if entry.startswith("queue:"):
            if queue := entry.removeprefix("queue:"):
                return _AcceptedRoute("", queue)
        case str() if _PLAIN_QUEUE.fullmatch(entry):
            return _AcceptedRoute("", entry)
        case (str(name), str(key)) if name or key:
            return _AcceptedRoute(name, key)
    raise UsageError(
        f"{entry!r} is not a route: write one QUEUE, queue:QUEUE, exchange:NAME or "
        "exchange:NAME:KEY in each entry. An inbox is the queue with its client's name"
    )


def _sender(entry: object) -> str:
    if not isinstance(entry, str):
        raise UsageError(f"a sender is the name of a client or a group, not {entry!r}")
    if "*" not in entry:
        return ids.check_receiver(entry)
    if not ids.is_client_id(entry.replace("*", "x")):
        raise UsageError(
            f"{entry!r} matches no client: a pattern has * and the characters of a client id, and "
            "a group is named in full"
        )
    return entry
