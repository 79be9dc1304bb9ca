"""W3C trace context in the headers of messages, and handlers' spans, for users of OpenTelemetry.

Headers are sealed, so the trace continues at the receiver and the broker sees none of it. Baggage
stays out: it is data of the application, which nobody asked to send. The package is not imported
here: an application without spans has none to pass on.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from ciphermq.version import __version__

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


@contextmanager
def processing(
    queue: str,
    message_id: str,
    headers: Mapping[str, str],
    error_type: Callable[[BaseException], str | None],
) -> Iterator[None]:
    """Make the block a span, by the messaging conventions. To be called only if `API` is imported.

    `error_type` names an error of the block; None: it is no failure. The span gets neither the
    error's text nor its traceback, which may quote the message.
    """
    from opentelemetry import context, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    # An empty context: without a header, the span that the service was started in is no parent.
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
