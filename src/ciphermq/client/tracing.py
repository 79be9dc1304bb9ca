"""W3C trace context in the headers of messages, for applications that use OpenTelemetry.

Headers are sealed, so the trace continues at the receiver and the broker sees none of it. Baggage
stays out: it is data of the application, which nobody asked to send. The package is not imported
here: an application without spans has none to pass on.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Final

PARENT_HEADER: Final = "traceparent"

API: Final = "opentelemetry.trace"
"""The module that an application with spans has imported."""


def current_span_headers() -> dict[str, str]:
    """`traceparent` and `tracestate` of the current span; empty without a span."""
    if API not in sys.modules:
        return {}
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    headers: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(headers)
    return headers


def traced(headers: Mapping[str, str] | None) -> Mapping[str, str] | None:
    """`headers` with those of the current span, unless the application has set its own."""
    if headers and PARENT_HEADER in headers:
        return headers
    return {**(headers or {}), **current_span_headers()}


def continue_trace(headers: Mapping[str, str]) -> None:
    """Make new spans belong to the trace in a message's `headers`, for the current context's life.

    To be called only if `API` is imported, and in the context of one handler call.
    """
    if PARENT_HEADER in headers:
        from opentelemetry import context
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        context.attach(TraceContextTextMapPropagator().extract(headers))
