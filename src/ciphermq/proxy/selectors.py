"""Where a session goes: from its virtual host to backends, in the order in which to try them.

1. The virtual host's map, else the default, names a backend or a farm. Without either the client is
   refused (530).
2. A farm's backends fall into tiers by its **partition policies**. A policy gives each backend a
   tier. Lower tiers are tried first, and a higher one only when no healthy backend is left below. A
   farm's second policy divides the tiers of the first, and so on.
3. Within a tier, the farm's **selector** orders the backends that are healthy, and those whose rest
   is over (`Health`). The first of the latter is on trial from now on.
4. Backends that rest come after all tiers, the one that wakes first in front: with a farm that is
   wholly down, whatever has just come back is still found.
5. Drained ones are left out. If nothing is left, the client is refused (320: it may come again).

All of it is decided from what this worker knows, and `now` is an argument.

Users can add their own policies and selectors: put a class under the entry point group
``ciphermq.proxy.partitions`` or ``ciphermq.proxy.selectors``. ``FARM PARTITION`` takes a policy's
name, ``FARM ADD`` a selector's.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from importlib import metadata
from itertools import groupby
from typing import Final, Generic, Literal, NamedTuple, Protocol, TypeVar

import msgspec

from ciphermq.errors import ProxyError
from ciphermq.errors import SessionRefused as Refusal
from ciphermq.proxy import limits
from ciphermq.proxy.addresses import OUT_OF_RESOURCES
from ciphermq.proxy.amqp import methods
from ciphermq.proxy.model import Backend, Configuration, Farm
from ciphermq.telemetry import get_logger

_log = get_logger("proxy.session")

_Class = TypeVar("_Class")


class Registry(Generic[_Class]):
    """The classes of one kind, by name. Packages can't replace built-in ones."""

    def __init__(self, group: str, kind: str, own: Mapping[str, _Class]) -> None:
        self._group = group
        self._kind = kind
        self._known = dict(own)

    def find(self, name: str) -> _Class:
        """The class of that name. `ProxyError` if there is none, or it can't be imported."""
        known = self._known.get(name)
        if known is not None:
            return known
        for entry in metadata.entry_points(group=self._group, name=name):
            try:
                loaded: _Class = entry.load()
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
    """One policy. Each worker makes it once, without arguments, and asks it about a farm's backends
    after each change of the configuration."""

    def tier(self, backend: Backend, datacenter: str) -> int:
        """The backend's tier for a proxy in this data centre (empty: unknown)."""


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
    """The facts that a selector may use."""

    vhost: str
    client: str
    """The client's address."""
    active: Mapping[str, int]
    """The current sessions of all workers, by backend."""


class Selector(Protocol):
    """Orders one farm's backends. Each worker makes one selector for each farm, and asks it once
    for each session. It may keep state."""

    def __init__(self, start: int) -> None:
        """`start` differs between workers, so that they begin with different backends."""

    def order(self, backends: Sequence[Backend], asking: Asking) -> Sequence[Backend]:
        """The same backends, in the order in which to try them; those left out are tried last.

        `backends` are those of one tier that can be used, in the farm's order.
        """


_REMEMBERED: Final = 4 * limits.MAX_PROXY_FARM


class RoundRobin:
    """Begins with the backend that was chosen least recently.

    The turns are remembered by backend, not as a place in a list, so the shares stay even while
    backends are added, deleted, fail and recover. The order of the others rotates each time, so a
    failing backend's share is spread over all of them.
    """

    def __init__(self, start: int) -> None:
        self._start = start
        self._chosen: dict[str, int] = {}
        self._count = 0

    def order(self, backends: Sequence[Backend], asking: Asking) -> Sequence[Backend]:
        count, chosen = len(backends), self._chosen
        self._count += 1
        turn = (self._start + self._count) % count if len(chosen) < count else 0
        first, longest_ago = backends[turn], self._count
        for backend in (*backends[turn:], *backends[:turn]):
            last = chosen.get(backend.name, 0)
            if last < longest_ago:
                first, longest_ago = backend, last
        chosen[first.name] = self._count
        if len(chosen) > _REMEMBERED:
            # Forgotten backends were chosen less recently than all others, and count as such.
            newest = sorted(chosen, key=chosen.__getitem__)[-_REMEMBERED // 2 :]
            self._chosen = {name: chosen[name] for name in newest}
        others = list(backends)
        others.remove(first)
        turn = (self._count // count) % (count - 1 or 1)
        return [first, *others[turn:], *others[:turn]]


class LeastConnections:
    """Begins with the backend that has the fewest sessions from all workers; equals take turns."""

    def __init__(self, start: int) -> None:
        self._turns = RoundRobin(start)

    def order(self, backends: Sequence[Backend], asking: Asking) -> Sequence[Backend]:
        turned = self._turns.order(backends, asking)
        return sorted(turned, key=lambda backend: asking.active.get(backend.name, 0))


class ClientHash:
    """Sends a client always to the same backend, while that is usable.

    This is rendezvous hashing: when a backend is added or removed, only its own clients move. All
    workers agree, also after a restart.
    """

    def __init__(self, start: int) -> None:
        pass

    def order(self, backends: Sequence[Backend], asking: Asking) -> Sequence[Backend]:
        """By a hash of client and backend, the highest first."""
        client = asking.client.encode(errors="surrogateescape")

        def weight(backend: Backend) -> bytes:
            name = backend.name.encode(errors="surrogateescape")
            return hashlib.blake2b(client, key=hashlib.blake2b(name).digest()).digest()

        return sorted(backends, key=weight, reverse=True)


BUILT_IN: Final = frozenset({RoundRobin, LeastConnections, ClientHash})
"""Selectors whose results need no check."""

SELECTORS: Final = Registry[type[Selector]](
    "ciphermq.proxy.selectors",
    "Selector",
    {
        "round-robin": RoundRobin,
        "least-connections": LeastConnections,
        "client-hash": ClientHash,
    },
)


# --- health ---


State = Literal["healthy", "resting", "due", "on trial"]


class _Record(msgspec.Struct):
    failures: int
    until: float
    on_trial: float
    """Until when a session is trusted to tell how its try went; 0 for no trial."""
    error: str


class BackendStatus(msgspec.Struct, frozen=True):
    """What is known of a backend."""

    state: State
    failures: int = 0
    """In a row."""
    rest: float = 0.0
    """Seconds until it may be tried again."""
    error: str = ""
    """What the last failure was."""


_HEALTHY = BackendStatus("healthy")


PROXY_REST_FIRST: Final = 1.0
"""How long a failed backend gets no sessions. Each further failure doubles it."""

PROXY_REST_LONGEST: Final = 60.0
"""The longest such time, so that a backend is used within a minute of its return."""

PROXY_PROBE: Final = 15.0
"""How long one session tries a failed backend while the others avoid it: longer than connection,
TLS and Start may take together."""


class Health:
    """Which backends answer, by name, learnt from the sessions that tried them (passive health).

    A backend that fails rests: 1 s, then twice as long after each further failure, up to a minute.
    While it rests it is tried only when nothing else is left. When its rest is over, one session
    may try it (half open); the others go elsewhere until that one has told how it went, or has been
    silent for `PROXY_PROBE` seconds. One success makes it as good as any.

    ::

        healthy ──failed──► resting ──time──► due ──trial──► on trial ──connected──► healthy
                              ▲                                  │
                              └──────────── failed, rest doubled ┘

    Failures while it rests are those of sessions that were under way: they change nothing. `now` is
    any clock that does not go back, in seconds.
    """

    def __init__(self) -> None:
        self.ailing: dict[str, _Record] = {}
        """Those that are not healthy, by name."""

    def state(self, name: str, now: float) -> State:
        record = self.ailing.get(name)
        if record is None:
            return "healthy"
        if now < record.until:
            return "resting"
        return "on trial" if now < record.on_trial else "due"

    def status(self, name: str, now: float) -> BackendStatus:
        record = self.ailing.get(name)
        if record is None:
            return _HEALTHY
        rest = max(0.0, record.until - now)
        return BackendStatus(self.state(name, now), record.failures, rest, record.error)

    def wakes(self, name: str) -> float:
        """When its rest ends; 0 when it has none."""
        record = self.ailing.get(name)
        return 0.0 if record is None else record.until

    def trial(self, name: str, now: float) -> None:
        """A session is about to try a backend that is due: the others keep away meanwhile."""
        record = self.ailing.get(name)
        if record is not None and now >= record.until:
            record.on_trial = now + PROXY_PROBE

    def connected(self, name: str) -> None:
        self.ailing.pop(name, None)

    def failed(self, name: str, now: float, error: str = "") -> None:
        """It could not be reached, or did not answer as a broker does."""
        record = self.ailing.get(name)
        if record is None:
            self.ailing[name] = _Record(1, now + PROXY_REST_FIRST, 0.0, error)
        elif now >= record.until:
            record.failures += 1
            # 2**30 s is beyond any longest rest: the exponent needs no more room.
            rest = PROXY_REST_FIRST * 2.0 ** min(record.failures - 1, 30)
            record.until = now + min(PROXY_REST_LONGEST, rest)
            record.on_trial = 0.0
            record.error = error

    def forget(self, name: str) -> None:
        """It is another backend now, or none."""
        self.ailing.pop(name, None)


# --- routes ---


class VhostRoute(NamedTuple):
    """Where the configuration leads the sessions of a virtual host."""

    farm: Farm | None
    """None: the only backend is tried, even while it rests."""
    tiers: Sequence[Sequence[Backend]]


class Router:
    """One worker's routes.

    `start` is the worker's number, `log_error` is told a sentence when a class that a user added
    fails; that costs its order, not the session.
    """

    def __init__(
        self,
        configuration: Configuration,
        *,
        start: int = 0,
        log_error: Callable[[str], None] = lambda sentence: None,
    ) -> None:
        self.health = Health()
        self.active: Counter[str] = Counter()
        self._start = start
        self._log_error = log_error
        self._configuration = configuration
        self._routes: dict[str, VhostRoute] = {}
        """By virtual host, since the last change of the configuration."""
        self._tiers: dict[str, Sequence[Sequence[Backend]]] = {}
        """By farm, since then."""
        self._selectors: dict[str, tuple[str, Selector]] = {}
        self._partitions: dict[str, Partition] = {}

    def update(self, configuration: Configuration) -> None:
        """Take over a configuration. What is known of what stays as it was is kept."""
        before, after = self._configuration.backends, configuration.backends
        for name in list(self.health.ailing):
            if name not in after or after[name] != before.get(name):
                self.health.forget(name)
        for name in [name for name in self._selectors if name not in configuration.farms]:
            del self._selectors[name]
        self._configuration = configuration
        self._routes.clear()
        self._tiers.clear()

    def choose(self, vhost: str, client: str, now: float) -> Sequence[Backend]:
        """The backends to try, in order; at least one. Raises `Refusal` when there is none."""
        farm, tiers = self._routes.get(vhost) or self._find_route(vhost)
        if farm is None:
            return tiers[0]
        asking, health = Asking(vhost, client, self.active), self.health
        chosen: list[Backend] = []
        resting: list[Backend] = []
        for tier in tiers:
            ready = tier
            if health.ailing:
                states = [(backend, health.state(backend.name, now)) for backend in tier]
                ready = [backend for backend, state in states if state in ("healthy", "due")]
                resting += [
                    backend for backend, state in states if state in ("resting", "on trial")
                ]
            chosen += ready if len(ready) < 2 else self._select(farm, ready, asking)
        if health.ailing and chosen:
            health.trial(chosen[0].name, now)
        resting.sort(key=lambda backend: health.wakes(backend.name))
        return chosen + resting

    def connected(self, backend: Backend) -> None:
        """The backend has answered with its Start."""
        if backend.name in self.health.ailing:
            self.health.connected(backend.name)

    def failed(self, backend: Backend, error: Exception, now: float) -> None:
        """The backend could not be reached, did not answer as a broker does, or is stopping; for no
        reason that a client may have given."""
        if isinstance(error, OSError) and error.errno in OUT_OF_RESOURCES:
            _log.error("no descriptor for a backend", backend=backend.name, reason=str(error))
            return
        _log.warning("backend failed", backend=backend.name, reason=str(error))
        self.health.failed(backend.name, now, str(error))

    def opened(self, name: str) -> None:
        self.active[name] += 1

    def ended(self, name: str) -> None:
        self.active[name] -= 1
        if self.active[name] <= 0:
            del self.active[name]

    def _find_route(self, vhost: str) -> VhostRoute:
        """Where a virtual host leads, remembered until the configuration changes."""
        configuration = self._configuration
        target = configuration.target(vhost)
        if target is None:
            raise Refusal(methods.NOT_ALLOWED, f"NOT_ALLOWED - vhost '{vhost}' is not mapped")
        if target.kind == "backend":
            backend = configuration.backends.get(target.name)
            if backend is None:
                raise _unmapped(vhost, f"backend '{target.name}', which does not exist")
            if backend.drained:
                raise _unmapped(vhost, f"backend '{target.name}', which takes no new connections")
            route = VhostRoute(None, [[backend]])
        else:
            farm = configuration.farms.get(target.name)
            if farm is None:
                raise _unmapped(vhost, f"farm '{target.name}', which does not exist")
            if farm.name not in self._tiers:
                self._tiers[farm.name] = self._divide(farm)
            route = VhostRoute(farm, self._tiers[farm.name])
            if not route.tiers:
                raise _unmapped(
                    vhost, f"farm '{farm.name}', none of whose backends takes connections"
                )
        if len(self._routes) >= limits.PROXY_VHOSTS:  # clients choose the names
            self._routes.clear()
        self._routes[vhost] = route
        return route

    def _divide(self, farm: Farm) -> Sequence[Sequence[Backend]]:
        """A farm's tiers, without drained backends."""
        usable = [
            (self._tier(farm, backend), backend)
            for name in farm.backends
            if (backend := self._configuration.backends.get(name)) and not backend.drained
        ]
        usable.sort(key=lambda pair: pair[0])
        return [
            [backend for _, backend in tier]
            for _, tier in groupby(usable, key=lambda pair: pair[0])
        ]

    def _tier(self, farm: Farm, backend: Backend) -> tuple[int, ...]:
        tier = []
        for name in farm.partitions:
            try:
                policy = self._partitions.get(name)
                if policy is None:
                    policy = self._partitions[name] = PARTITIONS.find(name)()
                tier.append(int(policy.tier(backend, self._configuration.datacenter)))
            except Exception as error:  # noqa: BLE001 — whatever a user's class raises
                self._log_error(f"Partition policy '{name}' of farm '{farm.name}': {error!r}")
                tier.append(0)
        return tuple(tier)

    def _select(self, farm: Farm, tier: Sequence[Backend], asking: Asking) -> Sequence[Backend]:
        try:
            made = self._selectors.get(farm.name)
            if made is None or made[0] != farm.selector:
                made = farm.selector, SELECTORS.find(farm.selector)(self._start)
                self._selectors[farm.name] = made
            ordered = made[1].order(tier, asking)
            if type(made[1]) in BUILT_IN:
                return ordered
            named = [backend.name for backend in ordered]
        except Exception as error:  # noqa: BLE001 — whatever a user's class raises
            self._log_error(f"Selector '{farm.selector}' of farm '{farm.name}': {error!r}")
            named = []
        # What the selector left out comes after what it named; what it invented is dropped.
        known = {backend.name: backend for backend in tier}
        return [known[name] for name in dict.fromkeys([*named, *known]) if name in known]


def _unmapped(vhost: str, leads_to: str) -> Refusal:
    """A map that leads nowhere, for now: the client may come again."""
    return Refusal(
        methods.CONNECTION_FORCED, f"CONNECTION_FORCED - vhost '{vhost}' is mapped to {leads_to}"
    )
