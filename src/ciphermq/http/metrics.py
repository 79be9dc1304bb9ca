"""Renders metrics in Prometheus' text format."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from ciphermq._common.telemetry import Histogram

MEDIA_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
"""The content type of the metrics page. It is spelt out here because the supported versions of
prometheus-client have no common constant for it."""


class Family(NamedTuple):
    """The description of one metric.

    `labels` are the names of its labels, and `help` says what it measures and in which unit.
    """

    name: str
    kind: str
    help: str
    labels: tuple[str, ...] = ()


Values = Sequence[tuple[tuple[str, ...], float]]
"""The values of one metric family, each with its label values."""


def full_name(prefix: str, family: Family) -> str:
    """Return the metric's name as it is exported and queried."""
    return prefix + family.name + ("_total" if family.kind == "counter" else "")


def render(
    prefix: str, families: Sequence[Family], values: Mapping[str, Values | Histogram]
) -> bytes:
    """Render the metrics for Prometheus. A metric without values gets only its help text."""
    registry = CollectorRegistry()
    registry.register(_Page(prefix, families, values))
    return generate_latest(registry)


class _Page(Collector):
    """A collector that passes a snapshot of values to the Prometheus library."""

    def __init__(
        self, prefix: str, families: Sequence[Family], values: Mapping[str, Values | Histogram]
    ) -> None:
        self._prefix = prefix
        self._families = families
        self._values = values

    def collect(self) -> Iterator[Metric]:
        for family in self._families:
            found = self._values.get(family.name, ())
            if isinstance(found, Histogram):
                yield _histogram(self._prefix + family.name, family.help, found)
                continue
            maker = CounterMetricFamily if family.kind == "counter" else GaugeMetricFamily
            metric = maker(self._prefix + family.name, family.help, labels=family.labels)
            for labels, value in found:
                metric.add_metric([_escaped(label) for label in labels], value)
            yield metric


_TO_ESCAPE: Final = re.compile(r"[\x00-\x09\x0b-\x1f\x7f-\x9f]|\\(?=x[0-9a-f]{2})")
"""Control characters, except for the line feed, which the format escapes itself. A backslash that
looks like such an escape is escaped too, so that two names never share a series."""


def _escaped(label: str) -> str:
    """Escape a label's value, because a client may choose it and a terminal may show it."""
    return _TO_ESCAPE.sub(lambda found: f"\\x{ord(found[0]):02x}", label)


def _histogram(name: str, text: str, found: Histogram) -> Metric:
    metric = HistogramMetricFamily(name, text)
    buckets, so_far = [], 0
    for bound, count in zip([*map(str, found.bounds), "+Inf"], found.counts, strict=True):
        so_far += count
        buckets.append((bound, float(so_far)))
    metric.add_metric([], buckets, found.total)
    return metric
