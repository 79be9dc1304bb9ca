"""Partition policies and selectors, which decide the order in which a farm's backends are tried.

`routing` describes how they are applied. Users can add their own: register a class under the entry
point group ``ciphermq.proxy.partitions`` or ``ciphermq.proxy.selectors``. ``FARM PARTITION`` takes
a policy's name, ``FARM ADD`` a selector's.

If a plug-in raises an exception, the proxy logs it, and tries the backends in the farm's order. A
selector runs in a worker that also forwards other sessions' traffic, so it should take
microseconds. Each worker has its own selectors, so the session counts of a round-robin can differ
by up to the number of workers.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from importlib import metadata
from typing import Final, NamedTuple, Protocol

from ciphermq.errors import ProxyError
from ciphermq.proxy import limits
from ciphermq.proxy.model import Backend


class Registry[Class]:
    """Built-in and plug-in classes of one kind, by name. Plug-ins can't replace built-in
    classes."""

    def __init__(self, group: str, kind: str, own: Mapping[str, Class]) -> None:
        self._group = group
        self._kind = kind
        self._known = dict(own)

    def find(self, name: str) -> Class:
        """Return the class of that name. Raises `ProxyError` if there is none, or it can't be
        imported."""
        known = self._known.get(name)
        if known is not None:
            return known
        for entry in metadata.entry_points(group=self._group, name=name):
            try:
                loaded: Class = entry.load()
            except Exception as error:
                raise ProxyError(
                    f"{self._kind} '{name}' ({entry.value}) can't be imported: {error}"
                ) from error
            self._known[name] = loaded
            return loaded
        raise ProxyError(f"{self._kind} '{name}' not found; there are {', '.join(self.names())}.")

    def names(self) -> list[str]:
        return sorted({*self._known, *metadata.entry_points(group=self._group).names})


# --- partition policies ---


class Partition(Protocol):
    """A policy that ranks a farm's backends in tiers, so that preferred ones are tried first.

    Each worker instantiates the policy once, without arguments, and calls it for a farm's backends
    after each change of the configuration.
    """

    def tier(self, backend: Backend, datacenter: str) -> int:
        """Return the backend's tier. Lower tiers are tried first. `datacenter` is the proxy's own
        data centre, or empty if that is unknown.
        """


class DatacenterAffinity:
    """Prefers backends in the proxy's own data centre."""

    def tier(self, backend: Backend, datacenter: str) -> int:
        return int(backend.datacenter != datacenter)


PARTITIONS: Final = Registry[type[Partition]](
    "ciphermq.proxy.partitions",
    "Partition policy",
    {"datacenter-affinity": DatacenterAffinity},
)


# --- selectors ---


class Asking(NamedTuple):
    """What a selector is told about the session for which it orders the backends."""

    vhost: str
    client: str
    """The client's address."""
    active: Mapping[str, int]
    """Each backend's sessions from all workers. The other workers' counts are 0.1 s old."""


class Selector(Protocol):
    """Orders one farm's backends. Each worker makes one selector for each farm, and asks it once
    for each session. It may keep state."""

    def __init__(self, start: int) -> None:
        """Create the selector. `start` differs between workers, to vary their first backends."""

    def order(self, backends: Sequence[Backend], asking: Asking) -> Sequence[Backend]:
        """Return the backends in the order in which to try them. Omitted backends are tried last.

        `backends` are the usable backends of one tier, in the farm's order.
        """


_REMEMBERED: Final = 4 * limits.MAX_PROXY_FARM


class RoundRobin:
    """A selector that puts the least recently chosen backend first.

    The last use is remembered per backend, not as a list index, so the shares stay even while
    backends are added, deleted, fail and recover. The order of the remaining backends rotates too,
    so a failing backend's sessions are spread over all of them.
    """

    def __init__(self, start: int) -> None:
        self._start = start
        self._chosen: dict[str, int] = {}
        self._count = 0

    def order(self, backends: Sequence[Backend], asking: Asking) -> Sequence[Backend]:
        count, chosen = len(backends), self._chosen
        self._count += 1
        offset = (self._start + self._count) % count if len(chosen) < count else 0
        first, longest_ago = backends[offset], self._count
        for backend in (*backends[offset:], *backends[:offset]):
            last = chosen.get(backend.name, 0)
            if last < longest_ago:
                first, longest_ago = backend, last
        chosen[first.name] = self._count
        if len(chosen) > _REMEMBERED:
            # Bound the memory by keeping only the most recently chosen backends. A forgotten
            # backend counts as never chosen, so it still comes before the remembered ones.
            newest = sorted(chosen, key=chosen.__getitem__)[-_REMEMBERED // 2 :]
            self._chosen = {name: chosen[name] for name in newest}
        others = list(backends)
        others.remove(first)
        offset = (self._count // count) % (count - 1 or 1)
        return [first, *others[offset:], *others[:offset]]


class LeastConnections:
    """A selector that puts the backend with the fewest sessions, across all workers, first.

    Ties are broken round-robin.
    """

    def __init__(self, start: int) -> None:
        self._round_robin = RoundRobin(start)

    def order(self, backends: Sequence[Backend], asking: Asking) -> Sequence[Backend]:
        rotated = self._round_robin.order(backends, asking)
        return sorted(rotated, key=lambda backend: asking.active.get(backend.name, 0))


class ClientHash:
    """Always sends a given client to the same backend, as long as that backend is usable.

    This is rendezvous hashing: when a backend is added or removed, only its own clients move. All
    workers agree, also after a restart.
    """

    def __init__(self, start: int) -> None:
        pass

    def order(self, backends: Sequence[Backend], asking: Asking) -> Sequence[Backend]:
        """Order the backends by a hash of the client and each backend, the highest hash first."""
        client = asking.client.encode(errors="surrogateescape")

        def weight(backend: Backend) -> bytes:
            name = backend.name.encode(errors="surrogateescape")
            key = hashlib.blake2b(name, usedforsecurity=False).digest()
            return hashlib.blake2b(client, key=key, usedforsecurity=False).digest()

        return sorted(backends, key=weight, reverse=True)


BUILT_IN: Final = frozenset({RoundRobin, LeastConnections, ClientHash})
"""The built-in selectors. The router trusts their results, and checks only those of plug-ins."""

SELECTORS: Final = Registry[type[Selector]](
    "ciphermq.proxy.selectors",
    "Selector",
    {
        "round-robin": RoundRobin,
        "least-connections": LeastConnections,
        "client-hash": ClientHash,
    },
)
