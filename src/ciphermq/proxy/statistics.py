"""The proxy's statistics: what is counted, and how it is shown.

A worker sums up its sessions: all of them, by virtual host, by backend and by source (the client's
machine). A `StatTotals` has totals that never fall, and two gauges. The supervisor adds up the
workers' totals and takes the difference over a second, which is a `Snapshot`. The members' names
and order are amqpprox's, so programs that read its statistics can read these.

Received is what came from clients, sent is what came from brokers.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from typing import Final, Literal

import msgspec

from ciphermq.limits import KIB
from ciphermq.proxy import limits

Ending = Literal["graceful", "broker", "client", "limited", "denied", "failed"]
"""How a session ended: with a Close, by the loss of the broker or of the client, or before it was
open: over a limit, denied, or failed in another way."""

OTHERS: Final = "others"
"""Sources beyond `limits.PROXY_SOURCES` are counted together under this name."""


class Counts(msgspec.Struct, array_like=True):
    """One group's numbers: two gauges, then totals."""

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
    """Milliseconds in which brokers did not accept what their clients had sent."""
    waited_sent: int = 0
    """Milliseconds in which clients did not accept what their brokers had sent."""

    def add(self, other: Counts) -> None:
        # Every session that ends is added, and a loop over the names takes twice as long.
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
        """The totals' growth since `before`, with the current gauges."""
        grown = [getattr(self, name) - getattr(before, name) for name in FIELDS[GAUGES:]]
        return Counts(self.paused, self.active, *grown)

    def members(self) -> dict[str, int]:
        """The numbers under amqpprox's names, in its order."""
        return {member: getattr(self, name) for member, name in MEMBERS.items()}


FIELDS: Final = Counts.__struct_fields__
GAUGES: Final = 2
"""How many of the first `FIELDS` are gauges."""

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
_NOTHING: Final = Counts()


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
    """The groups that a session counts in, besides all sessions; an empty name is no group."""

    vhost: str
    name: str
    """The backend's name in the configuration."""
    backend: str
    """The backend's ``ADDRESS_PORT``."""
    source: str


class StatTotals(msgspec.Struct):
    """The totals of all sessions, and by name. `named` is by a backend's name in the configuration,
    `backends` by its ``ADDRESS_PORT`` (statsd reserves the colon)."""

    overall: Counts = msgspec.field(default_factory=Counts)
    vhosts: dict[str, Counts] = {}
    backends: dict[str, Counts] = {}
    named: dict[str, Counts] = {}
    sources: dict[str, Counts] = {}

    def count(self, counts: Counts, lines: StatKeys) -> None:
        """Add counts to every group of a session.

        Clients choose sources and, where there is a default farm, virtual hosts, so the number of
        both is limited.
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
        """The totals without gauges, which a dead worker leaves behind."""
        left = self.since(StatTotals())
        left.overall.paused = left.overall.active = 0
        for group in GROUPS:
            for counts in getattr(left, group).values():
                counts.paused = counts.active = 0
        return left


GROUPS: Final = StatTotals.__struct_fields__[1:]
"""All but `overall`."""


def _add(lines: dict[str, Counts], key: str, counts: Counts) -> None:
    lines.setdefault(key, Counts()).add(counts)


def _since(now: Mapping[str, Counts], before: Mapping[str, Counts]) -> dict[str, Counts]:
    return {key: counts.since(before.get(key, _NOTHING)) for key, counts in now.items()}


class Snapshot(msgspec.Struct):
    """The proxy's statistics for one second."""

    tally: StatTotals
    cpu_user: float
    """CPU time as a share of one core; above 1.0 when several processes are busy."""
    cpu_system: float
    rss_kb: int
    spilled: int
    """Sessions with buffered bytes, because one side doesn't accept them."""
    pools: Mapping[int, tuple[int, int]]
    """By a buffer's size: how many there are now, and the highest number so far."""


Show = Callable[[Snapshot], str]


def show(shape: str, what: str) -> Show | None:
    """The formatter for ``STAT LISTEN shape what``; None when these are invalid.

    `what` is ``all``, ``all-except-per-source``, ``overall``, ``process``, ``bufferpool`` or
    ``vhost=``, ``backend=`` or ``source=`` and a name (for a backend its address and port, joined
    by an underscore, or its name). An unknown name is shown with zeros.
    """
    styles: Mapping[str, type[_Json | _Human]] = {"json": _Json, "human": _Human}
    style = styles.get(shape.lower())
    if style is None:
        return None
    kind, equals, name = what.partition("=")
    kind = kind.lower()
    if not equals:
        return {
            "all": lambda it: style.everything(it, sources=True),
            "all-except-per-source": lambda it: style.everything(it, sources=False),
            "overall": lambda it: style.counts(it.tally.overall) + "\n",
            "process": lambda it: style.process(it) + "\n",
            "bufferpool": lambda it: style.pool(it) + "\n",
        }.get(kind)
    find: Mapping[str, Callable[[StatTotals], Counts | None]] = {
        "vhost": lambda tally: tally.vhosts.get(name),
        "backend": lambda tally: tally.backends.get(name) or tally.named.get(name),
        "source": lambda tally: tally.sources.get(name),
    }
    line = find.get(kind)
    if line is None or not name:
        return None
    return lambda it: style.counts(line(it.tally) or _NOTHING) + "\n"


def _percents(snapshot: Snapshot) -> tuple[int, int, int]:
    user, system = snapshot.cpu_user * 100, snapshot.cpu_system * 100
    return round(user + system), round(user), round(system)


class _Json:
    """One JSON object a line."""

    @staticmethod
    def counts(counts: Counts) -> str:
        return json.dumps(counts.members())

    @staticmethod
    def process(snapshot: Snapshot) -> str:
        overall, user, system = _percents(snapshot)
        return json.dumps(
            {
                "cpu_percent_overall": overall,
                "cpu_percent_user": user,
                "cpu_percent_system": system,
                "mem_rss_kb": snapshot.rss_kb,
            }
        )

    @staticmethod
    def pool(snapshot: Snapshot) -> str:
        pools = ", ".join(
            f'"{size}": {{ "current": {now}, "highest": {most}}}'
            for size, (now, most) in sorted(snapshot.pools.items())
        )
        return f'{{"spill_to_heap_count": {snapshot.spilled}, "pools": {{{pools}}}}}'

    @classmethod
    def lines(cls, lines: Mapping[str, Counts]) -> str:
        members = (f"{json.dumps(key)}: {cls.counts(lines[key])}" for key in sorted(lines))
        return "{" + ", ".join(members) + "}"

    @classmethod
    def everything(cls, snapshot: Snapshot, *, sources: bool) -> str:
        tally = snapshot.tally
        parts = [
            f'"overall": {cls.counts(tally.overall)}',
            f'"process": {cls.process(snapshot)}',
            f'"bufferpool": {cls.pool(snapshot)}',
            f'"vhosts": {cls.lines(tally.vhosts)}',
            *([f'"sources": {cls.lines(tally.sources)}'] if sources else []),
            f'"backends": {cls.lines(tally.backends)}',
        ]
        return "{" + ", ".join(parts) + "}\n"


class _Human:
    """Text for a terminal."""

    @staticmethod
    def counts(counts: Counts) -> str:
        return (
            f"Paused: {counts.paused} Active: {counts.active} Auth denied: {counts.denied} "
            f"Limited connections: {counts.limited} Removed(Clean): {counts.graceful} "
            f"Removed(Broker): {counts.broker} Removed(Client): {counts.client} "
            f"IN: {_bytes(counts.bytes_received)}/s {counts.packets_received} pkt/s "
            f"{counts.frames_received} frames/s "
            f"OUT: {_bytes(counts.bytes_sent)}/s {counts.packets_sent} pkt/s "
            f"{counts.frames_sent} frames/s"
        )

    @staticmethod
    def process(snapshot: Snapshot) -> str:
        overall, user, system = _percents(snapshot)
        memory = _bytes(snapshot.rss_kb * KIB)
        return f"CPU%: {overall} USR%: {user} SYS%: {system} RSS: {memory}"

    @staticmethod
    def pool(snapshot: Snapshot) -> str:
        pools = ", ".join(
            f"{size}={now}/{most}" for size, (now, most) in sorted(snapshot.pools.items())
        )
        return f"Spilt to heap: {snapshot.spilled}, Pools (Current/Peak): {pools}"

    @classmethod
    def lines(cls, lines: Mapping[str, Counts]) -> Iterable[str]:
        return (f"{key}: {cls.counts(lines[key])}" for key in sorted(lines))

    @classmethod
    def everything(cls, snapshot: Snapshot, *, sources: bool) -> str:
        tally = snapshot.tally
        parts = [
            "Overall:",
            cls.counts(tally.overall),
            "Process:",
            cls.process(snapshot),
            "BufferPool:",
            cls.pool(snapshot),
            "Vhosts:",
            *cls.lines(tally.vhosts),
            *(["Sources:", *cls.lines(tally.sources)] if sources else []),
            "Backends:",
            *cls.lines(tally.backends),
        ]
        # A blank line separates the seconds.
        return "\n".join(parts) + "\n\n"


def _bytes(count: int) -> str:
    """A number of bytes in the largest unit that fits, with six digits at most."""
    size = float(count)
    for unit in ("B", "KB", "MB"):
        if size < KIB:
            return f"{size:g} {unit}"
        size /= KIB
    return f"{size:g} GB"
