"""OpenTelemetry support: trace context in message headers (W3C format), and spans for handlers.

The headers are encrypted end to end, so the trace continues at the receiver, but the broker sees
none of it. OpenTelemetry's baggage is not sent, because it is application data that nobody asked to
send. This module uses OpenTelemetry only if the application has imported it: otherwise there are no
spans to pass on.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from ciphermq.version import __version__

PARENT_HEADER: Final = "traceparent"

API: Final = "opentelemetry.trace"
"""OpenTelemetry's tracing module. If it is in `sys.modules`, the application may have spans."""


def current_span_headers() -> dict[str, str]:
    """Return the headers `traceparent` and `tracestate` for the current span, if there is one."""
    if API not in sys.modules:
        return {}
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    headers: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(headers)
    return headers


def traced(headers: Mapping[str, str] | None) -> Mapping[str, str] | None:
    """Return `headers` plus the current span's, unless the application has set a `traceparent`."""
    if headers and PARENT_HEADER in headers:
        return headers
    return {**(headers or {}), **current_span_headers()}


def continue_trace(headers: Mapping[str, str]) -> None:
    """Make new spans in the current context belong to the trace in a message's `headers`.

    The change is never undone, so call this only in a `contextvars` context that belongs to a
    single handler call. The application must have imported OpenTelemetry (see `API`).
    """
    if PARENT_HEADER in headers:
        from opentelemetry import context
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        context.attach(TraceContextTextMapPropagator().extract(headers))


@contextmanager
def processing(
    queue: str,
    message_id: str,
    headers: Mapping[str, str],
    error_type: Callable[[BaseException], str | None],
) -> Iterator[None]:
    """Run the block in a span that follows OpenTelemetry's conventions for messaging.

    Call this only if the application has imported OpenTelemetry (see `API`).

    `error_type` returns a name for an exception from the block, or None if the exception is not a
    failure. The span gets neither the exception's text nor its traceback, because they may quote
    the message.
    """
    from opentelemetry import context, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    # Start from an empty context. Otherwise a message without a trace header would become a child
    # of the span in which the service was started.
    sent_in = TraceContextTextMapPropagator().extract(headers, context.Context())
    creation = trace.get_current_span(sent_in).get_span_context()
    with trace.get_tracer("ciphermq", __version__).start_as_current_span(
        f"process {queue}",
        context=sent_in,
        kind=trace.SpanKind.CONSUMER,
        attributes={
            "messaging.system": "ciphermq",
            "messaging.operation.name": "process",
            "messaging.operation.type": "process",
            "messaging.destination.name": queue,
            "messaging.message.id": message_id,
        },
        links=[trace.Link(creation)] if creation.is_valid else [],
        record_exception=False,
        set_status_on_exception=False,
    ) as span:
        try:
            yield
        except BaseException as error:
            if (name := error_type(error)) is not None:
                span.set_attribute("error.type", name)
                span.set_status(trace.StatusCode.ERROR)
            raise
