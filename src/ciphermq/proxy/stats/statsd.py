"""Sends statistics to statsd over UDP, under amqpprox's names, one metric per datagram.

An unreachable host, a failed lookup or a full socket only loses datagrams, which are counted and
logged once. Nothing waits for statsd.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Mapping
from typing import Any, Final

from ciphermq._common.background import restarting
from ciphermq._common.shielding import shield
from ciphermq._common.task_set import TaskSet
from ciphermq._common.telemetry import get_logger
from ciphermq.proxy import limits
from ciphermq.proxy.model import Destination
from ciphermq.proxy.stats.counts import Counts, Snapshot

_GAUGES: Final = frozenset(
    {
        "pausedConnectionCount",
        "activeConnectionCount",
        "authDeniedConnectionCount",
        "limitedConnectionCount",
    }
)
_RESERVED: Final = str.maketrans(dict.fromkeys(":|@,=#\n\r", "_"))
"""Replaces the characters of a name that would end a statsd tag or line early."""

_log = get_logger("proxy.statsd")


def datagrams(snapshot: Snapshot, *, per_source: bool) -> Iterator[bytes]:
    """Yield a snapshot as statsd lines, such as
    ``amqpprox.pausedConnectionCount,rmqEndpointType=overall:0|g``.
    """
    tally = snapshot.tally
    yield from _lines(tally.overall, "rmqEndpointType=overall")
    percents = {
        "cpu_percent_overall": round((snapshot.cpu_user + snapshot.cpu_system) * 100),
        "cpu_percent_user": round(snapshot.cpu_user * 100),
        "cpu_percent_system": round(snapshot.cpu_system * 100),
        "mem_rss_kb": snapshot.rss_kb,
        "spill_to_heap_count": snapshot.spilled,
    }
    for name, value in percents.items():
        yield f"amqpprox.{name}:{value}|c".encode()
    for size, (now, most) in sorted(snapshot.pools.items()):
        yield f"amqpprox.pools_{size}_current:{now}|c".encode()
        yield f"amqpprox.pools_{size}_highest:{most}|c".encode()
    for vhost, counts in sorted(tally.vhosts.items()):
        yield from _lines(counts, f"rmqEndpointType=vhost,rmqVhostName={_tag(vhost)}")
    by_host: list[tuple[str, Mapping[str, Counts]]] = [("backends", tally.backends)]
    if per_source:
        by_host.insert(0, ("sources", tally.sources))
    for kind, lines in by_host:
        for name, counts in sorted(lines.items()):
            yield from _lines(counts, f"rmqEndpointType={kind},rmqEndpointHostname={_tag(name)}")


def _lines(counts: Counts, tags: str) -> Iterator[bytes]:
    for member, value in counts.members().items():
        kind = "g" if member in _GAUGES else "c"
        yield f"amqpprox.{member},{tags}:{value}|{kind}".encode()
    for member, waited, packets in (
        ("sendLatency", counts.waited_sent, counts.packets_sent),
        ("receiveLatency", counts.waited_received, counts.packets_received),
    ):
        if packets:  # the average delay of a packet, in milliseconds
            yield f"amqpprox.{member},{tags}:{waited / packets:.6f}|d".encode()


def _tag(name: str) -> str:
    return name.translate(_RESERVED)


class StatsdSender:
    """Sends snapshots to one destination until it is closed."""

    def __init__(
        self,
        destination: Destination,
        snapshots: Callable[[], AsyncGenerator[Snapshot]],
        per_source: Callable[[], bool],
    ) -> None:
        self.destination = destination
        self._snapshots = snapshots
        self._per_source = per_source
        self._trouble = ""
        self._lookup: asyncio.Future[list[Any]] | None = None
        self._found: tuple[float, int, Any] | None = None
        self.lost = 0
        """Datagrams that could not be sent."""
        self._task = asyncio.get_running_loop().create_task(restarting(self._send_all))

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _send_all(self) -> None:
        snapshots = self._snapshots()
        try:
            async for snapshot in snapshots:
                await self._send(snapshot)
        finally:
            await snapshots.aclose()

    async def _send(self, snapshot: Snapshot) -> None:
        lines = list(datagrams(snapshot, per_source=self._per_source()))
        place = f"{self.destination.host}:{self.destination.port}"
        try:
            family, address = await self._find()
            with socket.socket(family, socket.SOCK_DGRAM) as sock:
                sock.setblocking(False)
                for line in lines:
                    self._send_one(sock, line, address)
        except TimeoutError:
            self.lost += len(lines)
            self._log_change("its name is not found in time", place)
        except (OSError, UnicodeError) as error:
            # Resolving the host name raises UnicodeError if the name is not valid in DNS.
            self.lost += len(lines)
            self._log_change(getattr(error, "strerror", None) or str(error), place)
        else:
            self._log_change("", place)

    async def _find(self) -> tuple[int, Any]:
        """Return the destination's address. The name is resolved periodically, because the address
        may change.

        An unanswered DNS query blocks a thread, so only one runs at a time.
        """
        loop = asyncio.get_running_loop()
        if self._found is None or loop.time() > self._found[0]:
            if self._lookup is None or self._lookup.done():
                asking = loop.getaddrinfo(
                    self.destination.host, self.destination.port, type=socket.SOCK_DGRAM
                )
                self._lookup = asyncio.ensure_future(asking)
            async with asyncio.timeout(limits.PROXY_NAME_TIMEOUT):
                found = await shield(self._lookup)
            # Prefer IPv4 if the name has both kinds of address, as amqpprox does.
            first = min(found, key=lambda one: one[0] != socket.AF_INET)
            self._found = loop.time() + limits.PROXY_NAME_LIFETIME, first[0], first[4]
        return self._found[1:]

    def _send_one(self, sock: socket.socket, line: bytes, address: Any) -> None:
        try:
            sock.sendto(line, address)
        except BlockingIOError, ConnectionRefusedError:
            self.lost += 1

    def _log_change(self, trouble: str, place: str) -> None:
        """Log when sending begins to fail and when it works again, instead of every second."""
        if trouble and not self._trouble:
            _log.warning("statistics can't be sent", to=place, reason=trouble)
        elif self._trouble and not trouble:
            _log.info("statistics are sent again", to=place)
        self._trouble = trouble


class StatsdSenders:
    """One `StatsdSender` for each destination."""

    def __init__(
        self,
        snapshots: Callable[[], AsyncGenerator[Snapshot]],
        per_source: Callable[[], bool],
    ) -> None:
        self._snapshots = snapshots
        self._per_source = per_source
        self._senders: dict[Destination, StatsdSender] = {}
        self._ending = TaskSet()
        self._lost = 0

    @property
    def lost(self) -> int:
        """Datagrams that could not be sent, since the start."""
        return self._lost + sum(sender.lost for sender in self._senders.values())

    def send_to(self, places: Collection[Destination]) -> None:
        """Replace the set of destinations."""
        for place in [place for place in self._senders if place not in places]:
            sender = self._senders.pop(place)
            self._lost += sender.lost
            self._ending.start(sender.close())
        for place in places:
            if place not in self._senders:
                self._senders[place] = StatsdSender(place, self._snapshots, self._per_source)

    async def close(self) -> None:
        self.send_to(())
        await asyncio.gather(*self._ending)
