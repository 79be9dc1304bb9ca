"""Records sessions in the audit trail. Workers report events, and the supervisor writes them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from ciphermq._common import limits
from ciphermq.proxy.ipc import MessagePipe
from ciphermq.proxy.messages import Recorded, SessionEvent
from ciphermq.proxy.stats.counts import Ending

if TYPE_CHECKING:
    from ciphermq.audit.trail import AuditTrail
    from ciphermq.proxy.session.session import ProxySession


class Recorder:
    """Collects a worker's audit events, and sends them to the supervisor in batches.

    An event waits for up to `limits.AUDIT_DELAY` seconds.
    """

    def __init__(self, supervisor: MessagePipe, *, enabled: bool) -> None:
        self._supervisor = supervisor
        self.enabled = enabled
        self._events: list[SessionEvent] = []

    def opened(self, session: ProxySession) -> None:
        """Record that the broker has accepted a client."""
        if self.enabled:
            self._add("connected", session, {**_names(session), "vhost": session.vhost})

    def ended(self, session: ProxySession, how: Ending) -> None:
        """Record the end of a session.

        Nothing is recorded for a client that disconnected before the proxy contacted a broker,
        because the health checks of load balancers do just that.
        """
        if not self.enabled:
            return
        if session.opened:
            self._add("disconnected", session, {"how": how})
        elif how not in ("client", "graceful") or session.backend is not None:
            self._add("connection refused", session, {"how": how, **_names(session)})

    def _add(self, event: str, session: ProxySession, details: dict[str, str]) -> None:
        if not self._events:
            asyncio.get_running_loop().call_later(limits.AUDIT_DELAY, self.flush)
        by = (session.user or "unnamed") if session.opened else ""
        self._events.append(SessionEvent(event, by, session.client, details))

    def flush(self) -> None:
        if self._events:
            self._supervisor.tell(Recorded(tuple(self._events)))
            self._events = []


def record(trail: AuditTrail, events: Iterable[SessionEvent]) -> None:
    """Add a worker's events to the trail."""
    for each in events:
        if each.by:
            trail.note_client(each.event, each.by, address=each.address, **each.details)
        else:
            trail.note_unauthenticated(each.event, each.address, **each.details)


def trail_in(directory: Path | None) -> AuditTrail:
    """Return the supervisor's audit trail, not yet started. Without a directory it records
    nothing."""
    from ciphermq.audit.trail import NoTrail, Trail

    return NoTrail() if directory is None else Trail(directory)


def _names(session: ProxySession) -> dict[str, str]:
    found = {
        "backend": session.backend.name if session.backend is not None else "",
        "certificate": session.certificate_name or "",
    }
    return {name: value for name, value in found.items() if value}
