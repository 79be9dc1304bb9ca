"""The proxy's statistics: counters, and snapshots of them.

A worker sums its sessions overall, by virtual host, by backend and by source (the client's
machine). A `StatTotals` holds these sums: counters that only grow, and two gauges. The supervisor
adds up the workers' totals and takes the difference over a second, which is a `Snapshot`. The
metrics have the same names and order as in amqpprox, so programs that read amqpprox's statistics
can read ours.

"Received" counts traffic from clients, and "sent" traffic from brokers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal

import msgspec

from ciphermq.proxy import limits

Ending = Literal["graceful", "broker", "client", "limited", "denied", "failed"]
"""How a session ended. An open session ends with a Close (graceful), or by losing its broker or its
client. A session that never opened was over a limit, was denied, or failed in another way.
"""

OTHERS: Final = "others"
"""The name under which client machines beyond `limits.PROXY_SOURCES` are counted together."""


class Counts(msgspec.Struct, array_like=True):
    """The statistics of one group of sessions, such as a vhost's: two gauges, then counters."""

    paused: int = 0
    active: int = 0
    denied: int = 0
    limited: int = 0
    graceful: int = 0
    broker: int = 0
    client: int = 0
    failed: int = 0
    packets_received: int = 0
    packets_sent: int = 0
    frames_received: int = 0
    frames_sent: int = 0
    bytes_received: int = 0
    bytes_sent: int = 0
    waited_received: int = 0
    """Total milliseconds for which data from clients waited because brokers didn't accept it."""
    waited_sent: int = 0
    """Total milliseconds for which data from brokers waited because clients didn't accept it."""

    def add(self, other: Counts) -> None:
        # The fields are added one by one, because a loop would take twice as long, and this runs
        # for every session that ends.
        self.paused += other.paused
        self.active += other.active
        self.denied += other.denied
        self.limited += other.limited
        self.graceful += other.graceful
        self.broker += other.broker
        self.client += other.client
        self.failed += other.failed
        self.packets_received += other.packets_received
        self.packets_sent += other.packets_sent
        self.frames_received += other.frames_received
        self.frames_sent += other.frames_sent
        self.bytes_received += other.bytes_received
        self.bytes_sent += other.bytes_sent
        self.waited_received += other.waited_received
        self.waited_sent += other.waited_sent

    def since(self, before: Counts) -> Counts:
        """Return how much each counter has grown since `before`, with the current gauges."""
        grown = [getattr(self, name) - getattr(before, name) for name in FIELDS[GAUGES:]]
        return Counts(self.paused, self.active, *grown)

    def members(self) -> dict[str, int]:
        """Return the values under the names that amqpprox uses, and in its order."""
        return {member: getattr(self, name) for member, name in MEMBERS.items()}


FIELDS: Final = Counts.__struct_fields__
GAUGES: Final = 2
"""The number of gauges at the start of `FIELDS`. The remaining fields are counters."""

MEMBERS: Final[Mapping[str, str]] = {
    "pausedConnectionCount": "paused",
    "activeConnectionCount": "active",
    "authDeniedConnectionCount": "denied",
    "limitedConnectionCount": "limited",
    "removedConnectionGraceful": "graceful",
    "removedConnectionBrokerSnapped": "broker",
    "removedConnectionClientSnapped": "client",
    "packetsReceived": "packets_received",
    "packetsSent": "packets_sent",
    "framesReceived": "frames_received",
    "framesSent": "frames_sent",
    "bytesReceived": "bytes_received",
    "bytesSent": "bytes_sent",
}
NO_COUNTS: Final = Counts()


class ProcessUsage(msgspec.Struct, array_like=True):
    """A process's CPU time in seconds since its start, and its current memory and descriptors."""

    user: float = 0.0
    system: float = 0.0
    rss_kb: int = 0
    descriptors: int = 0

    def add(self, other: ProcessUsage) -> None:
        self.user += other.user
        self.system += other.system
        self.rss_kb += other.rss_kb
        self.descriptors += other.descriptors


class StatKeys(msgspec.Struct, frozen=True):
    """The groups in which a session is counted, besides the overall total. An empty name means that
    the session is in no group of that kind.
    """

    vhost: str
    name: str
    """The backend's name in the configuration."""
    backend: str
    """The backend's ``ADDRESS_PORT``."""
    source: str


class StatTotals(msgspec.Struct):
    """The counts of all sessions, overall and by group.

    `named` groups them by the backend's name in the configuration, and `backends` by its
    ``ADDRESS_PORT`` (with an underscore, because statsd reserves the colon).
    """

    overall: Counts = msgspec.field(default_factory=Counts)
    vhosts: dict[str, Counts] = {}
    backends: dict[str, Counts] = {}
    named: dict[str, Counts] = {}
    sources: dict[str, Counts] = {}

    def count(self, counts: Counts, lines: StatKeys) -> None:
        """Add a session's counts to the overall total, and to its vhost, backend and source.

        Clients can connect from any number of machines and, if there is a default farm, name any
        number of virtual hosts. So only a limited number of sources and of virtual hosts get their
        own counts.
        """
        self.overall.add(counts)
        source, vhost = lines.source, lines.vhost
        if source not in self.sources and len(self.sources) >= limits.PROXY_SOURCES:
            source = OTHERS
        if vhost not in self.vhosts and len(self.vhosts) >= limits.PROXY_VHOSTS:
            vhost = ""
        for line, key in (
            (self.vhosts, vhost),
            (self.named, lines.name),
            (self.backends, lines.backend),
            (self.sources, source),
        ):
            if key:
                _add(line, key, counts)

    def add(self, other: StatTotals) -> None:
        self.overall.add(other.overall)
        for group in GROUPS:
            for key, counts in getattr(other, group).items():
                _add(getattr(self, group), key, counts)

    def since(self, before: StatTotals) -> StatTotals:
        grown = (_since(getattr(self, group), getattr(before, group)) for group in GROUPS)
        return StatTotals(self.overall.since(before.overall), *grown)

    def without_gauges(self) -> StatTotals:
        """Return a copy with the gauges set to zero, for keeping the counters of a dead worker."""
        left = self.since(StatTotals())
        left.overall.paused = left.overall.active = 0
        for group in GROUPS:
            for counts in getattr(left, group).values():
                counts.paused = counts.active = 0
        return left


GROUPS: Final = StatTotals.__struct_fields__[1:]
"""The names of the fields of `StatTotals` that hold counts by group: all except `overall`."""


def _add(lines: dict[str, Counts], key: str, counts: Counts) -> None:
    lines.setdefault(key, Counts()).add(counts)


def _since(now: Mapping[str, Counts], before: Mapping[str, Counts]) -> dict[str, Counts]:
    return {key: counts.since(before.get(key, NO_COUNTS)) for key, counts in now.items()}


class Snapshot(msgspec.Struct):
    """The proxy's statistics for one second."""

    tally: StatTotals
    cpu_user: float
    """CPU time as a share of one core; above 1.0 when several processes are busy."""
    cpu_system: float
    rss_kb: int
    spilled: int
    """The number of sessions that have bytes buffered because a peer is not accepting them."""
    pools: Mapping[int, tuple[int, int]]
    """The current and the peak number of buffers, by buffer size."""
