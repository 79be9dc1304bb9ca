"""A trace goes from sender to receiver inside the seal, when the application uses OpenTelemetry."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from opentelemetry import baggage, context
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import Tracer
from opentelemetry.trace.propagation import tracecontext

from ciphermq import Client, Message, Outbox
from ciphermq.protocol.message import OutgoingMessage
from ciphermq.testing import TemporaryBroker

pytestmark = pytest.mark.extended


@pytest.fixture
def exporter() -> Iterator[InMemorySpanExporter]:
    exporter = InMemorySpanExporter()
    yield exporter
    exporter.shutdown()


@pytest.fixture
def tracer(exporter: InMemorySpanExporter) -> Tracer:
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return provider.get_tracer("test")


def links(exporter: InMemorySpanExporter) -> dict[str, str | None]:
    """Each span's parent, by name."""
    spans = exporter.get_finished_spans()
    names = {span.context.span_id: span.name for span in spans}
    assert len({span.context.trace_id for span in spans}) == 1

    def parent(span: ReadableSpan) -> str | None:
        return names[span.parent.span_id] if span.parent else None

    return {span.name: parent(span) for span in spans}


async def test_a_handler_continues_the_senders_trace(
    alice: Client, bob: Client, tracer: Tracer, exporter: InMemorySpanExporter, tmp_path: Path
) -> None:
    receiver = bob.receiver(limit=5)

    async def work(message: Message) -> None:
        with tracer.start_as_current_span(message.text):
            pass

    with tracer.start_as_current_span("order"):
        sender = alice.sender("bob")
        await sender.send("one")
        await sender.send_many([b"two", OutgoingMessage(b"three", {"a": "b"})])
        with Outbox(tmp_path / "outbox", plaintext=True) as outbox:
            outbox.add("four", to="bob")
            outbox.add_many([b"five"], to="bob")
            await alice.drain(outbox)
    await receiver.run(work)
    names = ["one", "two", "three", "four", "five"]
    assert links(exporter) == {"order": None, **dict.fromkeys(names, "order")}


async def test_headers_hold_the_trace_and_nothing_else(
    alice: Client, bob: Client, tracer: Tracer
) -> None:
    sender = alice.sender("bob")
    await sender.send("no span")
    token = context.attach(baggage.set_baggage("patient", "4711"))
    with tracer.start_as_current_span("order") as span:
        await sender.send("with a span", headers={"a": "b"})
        await sender.send("with its own", headers={"traceparent": "00-mine"})
        await sender.send_many([OutgoingMessage(b"with its own", {"traceparent": "00-mine"})])
    context.detach(token)
    async with bob.receiver(limit=4) as receiver:
        found = [dict(message.headers) async for message in receiver]
    number = format(span.get_span_context().trace_id, "032x")
    assert found[0] == {}
    assert found[1].keys() == {"a", "traceparent"}
    assert number in found[1]["traceparent"]
    assert found[2:] == [{"traceparent": "00-mine"}] * 2


async def test_a_loop_can_take_the_trace_up(
    alice: Client, bob: Client, tracer: Tracer, exporter: InMemorySpanExporter
) -> None:
    with tracer.start_as_current_span("order"):
        await alice.sender("bob").send("one")
    async with bob.receiver(limit=1) as receiver:
        async for message in receiver:
            sent = tracecontext.TraceContextTextMapPropagator().extract(message.headers)
            tracer.start_span(message.text, context=sent).end()
    assert links(exporter) == {"order": None, "one": "order"}


def test_a_blocking_handler_continues_the_senders_trace(
    tracer: Tracer, exporter: InMemorySpanExporter
) -> None:
    def work(message: Message) -> None:
        with tracer.start_as_current_span(message.text):
            pass

    with (
        TemporaryBroker() as broker,
        broker.connect_sync("alice") as alice,
        broker.connect_sync("bob") as bob,
    ):
        with tracer.start_as_current_span("order"):
            alice.sender("bob").send("one")
            alice.sender("bob").send_many([b"two"])
        bob.receiver(limit=2).run(work)
    assert links(exporter) == {"order": None, "one": "order", "two": "order"}


def test_ciphermq_does_not_import_opentelemetry() -> None:
    words = "import sys, ciphermq; ciphermq.connect; print('opentelemetry' in sys.modules)"
    made = subprocess.run([sys.executable, "-c", words], capture_output=True, text=True, check=True)
    assert made.stdout == "False\n"
