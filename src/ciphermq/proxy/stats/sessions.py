"""Sums the statistics of one worker's sessions."""

from __future__ import annotations

from collections.abc import Iterable

from ciphermq.proxy import limits as proxy_limits
from ciphermq.proxy.admission.hostnames import Hostnames
from ciphermq.proxy.model import (
    Configuration,
)
from ciphermq.proxy.session.session import ProxySession
from ciphermq.proxy.stats.counts import Counts, Ending, StatKeys, StatTotals


class SessionTotals:
    """The statistics of one worker. Use it only from the event loop's thread."""

    def __init__(self, configuration: Configuration, hostnames: Hostnames) -> None:
        self.configuration = configuration
        """The current configuration. The worker replaces it after each change."""
        self._hostnames = hostnames
        self._ended = StatTotals()
        self._recent: dict[StatKeys, Counts] = {}
        """The counts of recently ended sessions, by their vhost, backend and source.

        `_merge_recent` adds them to the totals.
        """

    def ended(self, session: ProxySession, how: Ending) -> None:
        """Count a session that has ended."""
        keys = self._keys(session)
        counts = self._recent.get(keys)
        if counts is None:
            if len(self._recent) >= proxy_limits.PROXY_SOURCES:
                self._merge_recent()
            counts = self._recent[keys] = Counts()
        _add_totals(counts, session)
        setattr(counts, how, getattr(counts, how) + 1)

    def sum(self, sessions: Iterable[ProxySession]) -> StatTotals:
        """Return the totals of all ended sessions plus these current `sessions`."""
        self._merge_recent()
        totals = StatTotals()
        totals.add(self._ended)
        together: dict[StatKeys, Counts] = {}
        for session in sessions:
            keys = self._keys(session)
            # Until a session is admitted, count it only in the gauges. Its vhost or its client's
            # name may still change. Its traffic would then be counted under the new name, and the
            # counters of the old name would fall. Monitoring reads a falling counter as a restart.
            counts = Counts(paused=int(session.paused), active=1)
            if session.counted is not None:
                counts = _counts(session)
            if keys in together:
                together[keys].add(counts)
            else:
                together[keys] = counts
        for keys, counts in together.items():
            totals.count(counts, keys)
        return totals

    def _merge_recent(self) -> None:
        """Add the recently ended sessions to the totals.

        Each addition updates up to five groups. Most sessions have the same vhost, backend and
        source as others, so it is cheaper to sum such sessions in `_recent` first.
        """
        for keys, counts in self._recent.items():
            self._ended.count(counts, keys)
        self._recent.clear()

    def _keys(self, session: ProxySession) -> StatKeys:
        """Return the keys under which a session is counted.

        If the session's virtual host is not mapped to any backend, it is not counted by vhost,
        because clients can make up any number of such names.
        """
        backend = session.backend
        if session.counted is not None:
            vhost, source = session.counted
        else:
            known = self.configuration.target(session.vhost) is not None
            vhost, source = session.vhost if known else "", self._hostnames.known(session.client)
        return StatKeys(
            vhost,
            backend.name if backend is not None else "",
            f"{session.broker_address[0]}_{backend.port}" if backend is not None else "",
            source,
        )


def _counts(session: ProxySession) -> Counts:
    """Return a session's current counts."""
    counts = Counts(paused=int(session.paused), active=1)
    _add_totals(counts, session)
    return counts


def _add_totals(counts: Counts, session: ProxySession) -> None:
    received, sent = session.counts()
    counts.packets_received += received.reads
    counts.frames_received += received.frames
    counts.bytes_received += received.bytes
    counts.packets_sent += sent.reads
    counts.frames_sent += sent.frames
    counts.bytes_sent += sent.bytes
    if received.waited or sent.waited:
        counts.waited_received += round(received.waited * 1000)
        counts.waited_sent += round(sent.waited * 1000)
