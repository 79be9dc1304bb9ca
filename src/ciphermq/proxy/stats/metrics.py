"""Serves Prometheus metrics, and health checks for load balancers.

Every metric is listed in `FAMILIES`, and in ``docs/reference/proxy-reference.md``, which is
generated from it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from ciphermq._common import limits
from ciphermq._common.telemetry import get_logger
from ciphermq.errors import CipherMQError, ListenFailed
from ciphermq.http import origin
from ciphermq.http.metrics import MEDIA_TYPE, Family, Values, render
from ciphermq.http.server import HttpServer, Request, Response, text
from ciphermq.proxy.model import Destination
from ciphermq.proxy.stats.counts import FIELDS, Counts
from ciphermq.proxy.stats.page import ProxyPage
from ciphermq.proxy.stats.sampling import ProxyStatus
from ciphermq.version import __version__

if TYPE_CHECKING:
    from ciphermq.audit.trail import AuditTrail

_log = get_logger("proxy.metrics")

PREFIX: Final = "ciphermq_proxy_"

FAMILIES: Final[tuple[Family, ...]] = (
    Family("info", "gauge", "1, with the running version as its label", ("version",)),
    Family("sessions", "gauge", "Sessions now, of any state", ("vhost",)),
    Family("sessions_paused", "gauge", "Sessions that are held back now", ("vhost",)),
    Family(
        "sessions_ended",
        "counter",
        "Sessions that have ended: with a Close (graceful), by a lost broker or client, over a "
        "limit, denied, or failed before they were open",
        ("vhost", "how"),
    ),
    Family("bytes", "counter", "Bytes received from clients and sent back", ("vhost", "direction")),
    Family("frames", "counter", "AMQP frames, likewise", ("vhost", "direction")),
    Family("packets", "counter", "Reads that returned data", ("vhost", "direction")),
    Family(
        "waited_seconds",
        "counter",
        "Seconds in which a side did not read the bytes for it, summed over sessions",
        ("vhost", "direction"),
    ),
    Family("backend_sessions", "gauge", "Sessions now", ("backend",)),
    Family("backend_sessions_ended", "counter", "Sessions that have ended", ("backend", "how")),
    Family("backend_bytes", "counter", "Bytes, by where they came from", ("backend", "direction")),
    Family("backend_frames", "counter", "AMQP frames, likewise", ("backend", "direction")),
    Family(
        "backend_up",
        "gauge",
        "1 if all workers use the backend, 0 if one avoids it after a failure",
        ("backend",),
    ),
    Family(
        "opened_messages",
        "counter",
        "Messages of queues with a rule for sealing: opened, taken as they were (plain), or "
        "refused, by the error's code",
        ("vhost", "queue", "result"),
    ),
    Family(
        "sealing_remaining_seconds",
        "gauge",
        "Until the proxy's `certificate`, a CRL (`revocation_list`) or a `key_record` that its "
        "rules for sealing need expires",
        ("what", "name"),
    ),
    Family(
        "sealing_expiring",
        "gauge",
        "1 if that expiry is near or past. The log has the remedy, often `ciphermq keys export`",
        ("what", "name"),
    ),
    Family("spilled_sessions", "gauge", "Sessions with bytes that a side doesn't read yet"),
    Family("workers", "gauge", "Worker processes that answer"),
    Family("workers_accepting", "gauge", "Workers that take new connections"),
    Family("worker_restarts", "counter", "Workers that died and were restarted"),
    Family("cpu_seconds", "counter", "CPU time of all processes", ("mode",)),
    Family("resident_bytes", "gauge", "Memory of all processes"),
    Family("open_descriptors", "gauge", "Descriptors of all processes"),
    Family("log_lines_dropped", "counter", "Log lines the disk or terminal was too slow for"),
    Family("statsd_lost", "counter", "Statistics that could not be sent to statsd"),
)

_ENDINGS: Final = ("graceful", "broker", "client", "limited", "denied", "failed")
_WAYS: Final = ("received", "sent")
_PATHS: Final = "GET /, /metrics, /health/live or /health/ready"


def page(status: ProxyStatus) -> bytes:
    """Return the metrics page in Prometheus' text format."""
    return render(PREFIX, FAMILIES, dict(_values(status)))


def _values(status: ProxyStatus) -> Iterator[tuple[str, Values]]:
    sample = status.sample
    vhosts = sample.tally.vhosts
    # Clients that never named a mapped vhost are counted too, under an empty name.
    lines: dict[str, Counts] = {**vhosts, "": _less(sample.tally.overall, vhosts.values())}
    yield "info", [((__version__,), 1)]
    yield "sessions", [((name,), counts.active) for name, counts in lines.items()]
    yield "sessions_paused", [((name,), counts.paused) for name, counts in lines.items()]
    yield "sessions_ended", _endings(lines)
    for what in ("bytes", "frames", "packets"):
        yield what, _traffic(lines, what)
    yield "waited_seconds", [(who, ms / 1000) for who, ms in _traffic(lines, "waited")]
    named = sample.tally.named
    yield "backend_sessions", [((name,), counts.active) for name, counts in named.items()]
    yield "backend_sessions_ended", _endings(named)
    for what in ("bytes", "frames"):
        yield f"backend_{what}", _traffic(named, what)
    yield "backend_up", [((name,), float(up)) for name, up in status.backends_up.items()]
    yield (
        "opened_messages",
        [
            ((vhost, queue, result), float(number))
            for vhost, queues in status.opened.items()
            for queue, counts in queues.items()
            for result, number in counts.items()
        ],
    )
    # Each worker reloads certificates and key records at its own time, so their reports can differ.
    # Show the earliest expiry.
    latest_first = sorted(status.expiries, key=lambda each: each.remaining_seconds, reverse=True)
    expiries = {(each.kind, each.name): each for each in latest_first}.items()
    yield "sealing_remaining_seconds", [(key, each.remaining_seconds) for key, each in expiries]
    yield "sealing_expiring", [(key, float(each.is_near)) for key, each in expiries]
    alive = [report for report in sample.reports if report is not None]
    process = sample.process
    yield "cpu_seconds", [(("user",), process.user), (("system",), process.system)]
    for name, value in (
        ("spilled_sessions", sample.spilled),
        ("workers", len(alive)),
        ("workers_accepting", sum(report.accepting for report in alive)),
        ("worker_restarts", status.worker_restarts),
        ("resident_bytes", process.rss_kb * limits.KIB),
        ("open_descriptors", process.descriptors),
        ("log_lines_dropped", status.log_lines_dropped),
        ("statsd_lost", status.statsd_lost),
    ):
        yield name, [((), value)]


def _less(total: Counts, parts: Collection[Counts]) -> Counts:
    return Counts(
        *(getattr(total, name) - sum(getattr(part, name) for part in parts) for name in FIELDS)
    )


def _endings(lines: Mapping[str, Counts]) -> Values:
    return [
        ((name, how), getattr(counts, how)) for name, counts in lines.items() for how in _ENDINGS
    ]


def _traffic(lines: Mapping[str, Counts], what: str) -> Values:
    return [
        ((name, way), getattr(counts, f"{what}_{way}"))
        for name, counts in lines.items()
        for way in _WAYS
    ]


class MetricsPage:
    """Serves metrics, health checks and the operators' page at one address."""

    def __init__(
        self,
        destination: Destination,
        status: Callable[[], Awaitable[ProxyStatus]],
        audit: AuditTrail | None = None,
        page: ProxyPage | None = None,
    ) -> None:
        """Create the server. Refused requests are recorded in `audit`. `page` is the operators'
        page, which is served at the same address.
        """
        self.destination = destination
        self._status = status
        self._page = page
        self._server = HttpServer(destination.host, destination.port, self._answer, audit)

    async def start(self) -> None:
        """Start listening. Raises `ListenFailed`."""
        try:
            await self._server.start()
        except ListenFailed as error:
            host, port = self.destination.host, self.destination.port
            raise ListenFailed(
                f"The metrics page can't be served at {host}:{port}: {error}"
            ) from error
        if self._page is not None:
            self._page.start()

    @property
    def port(self) -> int:
        """The port that the server listens on. If the destination's port is 0, the system chose
        it.
        """
        return self._server.port

    async def close(self) -> None:
        if self._page is not None:
            await self._page.close()
        await self._server.close()

    async def _answer(self, request: Request) -> Response:
        if request.method not in ("GET", "HEAD"):
            return text(HTTPStatus.METHOD_NOT_ALLOWED, _PATHS)
        match request.path:
            case "/health/live":
                return text(HTTPStatus.OK, "ok")
            case "/health" | "/health/ready":
                answer = self._health
            case "/metrics":
                origin.check_reader(request)
                answer = self._metrics
            case _ if self._page is not None:
                return await self._page.answer(request)
            case _:
                return text(HTTPStatus.NOT_FOUND, _PATHS)
        try:
            return answer(await self._status())
        except CipherMQError as error:
            _log.error("the metrics can't be collected", reason=str(error))
            return text(HTTPStatus.SERVICE_UNAVAILABLE, str(error))

    def _metrics(self, status: ProxyStatus) -> Response:
        return Response(page(status), MEDIA_TYPE)

    def _health(self, status: ProxyStatus) -> Response:
        if any(report is not None and report.lacks_identity for report in status.sample.reports):
            reason = "the proxy is strict, and has loaded no identity to seal with: see its log"
            return text(HTTPStatus.SERVICE_UNAVAILABLE, reason)
        if all(report is not None and report.accepting for report in status.sample.reports):
            return text(HTTPStatus.OK, "ok")
        return text(HTTPStatus.SERVICE_UNAVAILABLE, "not all workers take new connections")
