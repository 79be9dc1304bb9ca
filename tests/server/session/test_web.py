"""What the broker serves over HTTP: who may ask, what is answered, and when it is ready."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from ciphermq._common import limits
from ciphermq.protocol.cmq2.frames import Consume, Declare, List, Nack
from ciphermq.protocol.topology import QueueSpec
from ciphermq.server.journal import Journal
from ciphermq.server.monitoring import metrics
from ciphermq.server.settings.values import Address
from support.queues.broker import Broker
from support.queues.server_rig import Rig, batch, http_client

pytestmark = pytest.mark.extended

ANYWHERE = {"address": Address("127.0.0.1", 0)}


def http(broker: Broker, **headers: str) -> httpx.AsyncClient:
    where = broker.server.web.where
    assert where is not None
    return http_client(where[1], **headers)


async def samples(broker: Broker) -> dict[tuple[str, ...], float]:
    """Every sample of the page by its name and its labels' values, as Prometheus reads it."""
    async with http(broker) as client:
        answer = await client.get("/metrics")
    assert answer.status_code == 200, answer.text
    assert answer.headers["content-type"].startswith("text/plain; version=0.0.4")
    families = list(text_string_to_metric_families(answer.text))
    assert len({family.name for family in families}) == len(families), "a metric is in two parts"
    return {
        (sample.name, *sample.labels.values()): sample.value
        for family in families
        for sample in family.samples
    }


async def test_the_metrics_tell_what_happened(start: Callable) -> None:
    rig: Rig = await start(http=ANYWHERE)
    alice, bob = await rig.client("alice"), await rig.registered("bob")
    await alice.ask(Declare, queue={"name": 'a "queue"'})
    for _ in range(3):
        assert await alice.send(batch(to="bob", count=2)) == ""
    await bob.ask(Consume, queue="bob", credit=4)
    await bob.until(lambda: len(bob.deliveries) == 2)
    await bob.acked(bob.ack(bob.deliveries[0].tag))
    await bob.ask(Nack, tag=bob.deliveries[1].tag, requeue=False, reason="rejected")
    assert await alice.send(batch(sender="bob", to="bob")) == "access-refused"
    await bob.until(lambda: len(bob.deliveries) == 2)
    found = await samples(rig.broker)
    wanted = {
        ("ciphermq_ready",): 1,
        ("ciphermq_messages_published_total",): 6,
        ("ciphermq_messages_delivered_total",): 4,
        ("ciphermq_messages_acked_total",): 2,
        ("ciphermq_messages_dead_total", "rejected"): 2,
        ("ciphermq_messages_ready",): 2,
        ("ciphermq_messages_unacked",): 0,
        ("ciphermq_dead_letters",): 2,
        ("ciphermq_refusals_total", "access-refused"): 1,
        ("ciphermq_connections",): 2,
        ("ciphermq_queues",): 3,
        ("ciphermq_queue_messages_ready", "bob"): 2,
        ("ciphermq_queue_messages_received_total", "bob"): 6,
        ("ciphermq_queue_messages_delivered_total", "bob"): 4,
        ("ciphermq_queue_messages_acked_total", "bob"): 2,
        ("ciphermq_queue_messages_ready", "dead.bob"): 2,
        ("ciphermq_queue_messages_ready", 'a "queue"'): 0,
    }
    assert {name: found.get(name) for name in wanted} == wanted
    syncs = found["ciphermq_journal_sync_seconds_count",]
    assert syncs == found["ciphermq_journal_sync_seconds_bucket", "+Inf"] > 3
    assert 0 < found["ciphermq_oldest_ready_seconds",] < 60
    assert 0 < found["ciphermq_certificate_remaining_seconds", "certificate"] < 4000 * 86_400
    assert found["ciphermq_disk_bytes",] > found["ciphermq_disk_free_bytes",] > 0
    named = {name for name, *_ in found}
    families = [*metrics.FAMILIES, *metrics.QUEUE_FAMILIES]
    assert [each.name for each in families if not any(each.name in name for name in named)] == [
        "certificate_on_schedule",
        "renewal_age_seconds",
        "client_alerts",
        "rabbitmq_ready_batches",
        "rabbitmq_dead_batches",
        "rabbitmq_policies_readable",
        "rabbitmq_policy_hazard",
        "database_available",
        "key_service_available",
    ], "only the metrics of renewals, alerts, key services and a cluster are absent"


async def test_queues_are_named_within_a_bound_or_not_at_all(
    start: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq.server.monitoring.metrics.HTTP_METRIC_QUEUES", 5)
    monkeypatch.setattr(limits, "HTTP_METRIC_SLICE", 3)
    rig: Rig = await start(http=ANYWHERE)
    for number in range(8):
        await rig.broker.engine.declare_queue(QueueSpec(name=f"q{number}", owner="alice"))
    found = await samples(rig.broker)
    assert found["ciphermq_queues",] == 8
    shown = [labels for name, *labels in found if name == "ciphermq_queue_bytes"]
    assert shown == [[f"q{number}"] for number in range(5)]
    secretive: Rig = await start(http={**ANYWHERE, "names": False})
    await secretive.broker.engine.declare_queue(QueueSpec(name="secret-plans", owner="alice"))
    async with http(secretive.broker) as client:
        page = (await client.get("/metrics")).text
    assert "ciphermq_queues 1.0" in page
    assert "secret-plans" not in page
    assert "alice" not in page


async def test_messages_move_between_two_slices_of_a_scrape(
    start: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However many queues there are, none is kept waiting for more than a slice of them."""
    rig: Rig = await start(http=ANYWHERE)
    for number in range(20):
        await rig.broker.engine.declare_queue(QueueSpec(name=f"q{number}", owner="alice"))
    monkeypatch.setattr(limits, "HTTP_METRIC_SLICE", 2)
    turns, most, engine = [0], 0, rig.broker.engine
    look = engine.queue

    def counted(name: str) -> object:
        nonlocal most
        turns[-1] += 1
        most = max(most, turns[-1])
        asyncio.get_running_loop().call_soon(turns.append, 0)
        return look(name)

    monkeypatch.setattr(engine, "queue", counted)
    await samples(rig.broker)
    assert sum(turns) == 20
    assert most == 2


# --- health ---------------------------------------------------------------------------------------


async def test_the_broker_is_ready_between_start_and_drain(start: Callable) -> None:
    rig: Rig = await start(http=ANYWHERE, server={"drain_seconds": 60.0})
    alice, bob = await rig.client("alice"), await rig.registered("bob")
    assert await alice.send(batch(to="bob")) == ""
    await bob.ask(Consume, queue="bob", credit=1)
    await bob.until(lambda: bob.deliveries)
    async with http(rig.broker) as client:
        ready = await client.get("/health/ready")
        assert (ready.status_code, ready.text) == (200, "ok\n")
        assert ready.headers["ciphermq-broker"] == f"127.0.0.1:{rig.broker.port}"
        stopping = asyncio.create_task(rig.broker.stop())
        await rig.broker.until(lambda broker: broker.server._stopped)
        ready = await client.get("/health/ready")
        assert (ready.status_code, "stopping" in ready.text) == (503, True)
        assert (await client.get("/health/live")).status_code == 200
        assert (await client.get("/metrics")).status_code == 200
        await bob.acked(bob.ack(bob.deliveries[0].tag))
        await stopping
        with pytest.raises(httpx.ConnectError):
            await client.get("/health/live")


async def test_the_broker_is_not_ready_while_it_starts(start: Callable, deployment) -> None:
    rig: Rig = await start(http=ANYWHERE)
    await rig.broker.stop()
    broker = rig.broker
    reading, go_on = asyncio.Event(), asyncio.Event()
    starting = asyncio.create_task(broker.start())
    while not hasattr(broker, "server") or broker.server.web.where is None:
        await asyncio.sleep(0)
    start_engine = broker.engine.start

    async def slowly() -> None:
        reading.set()
        await go_on.wait()
        await start_engine()

    broker.engine.start = slowly  # type: ignore[method-assign]
    await reading.wait()
    async with http(broker) as client:
        ready = await client.get("/health/ready")
        assert (ready.status_code, "starting" in ready.text) == (503, True)
        assert (await client.get("/metrics")).status_code == 503
        go_on.set()
        await starting
        assert (await client.get("/health")).status_code == 200


async def test_a_full_disk_is_not_ready(start: Callable, monkeypatch: pytest.MonkeyPatch) -> None:
    rig: Rig = await start(http=ANYWHERE)
    disk = rig.broker.engine.disk()
    assert not disk.full
    # Pretend that the journal needs more space for its reserve than is free.
    monkeypatch.setattr(
        type(rig.broker.engine._store.journal), "space_needed", property(lambda _: disk.size)
    )
    async with http(rig.broker) as client:
        ready = await client.get("/health/ready")
        assert ready.status_code == 503
        assert "full" in ready.text
    assert (await samples(rig.broker))["ciphermq_ready",] == 0


async def test_a_start_on_a_full_disk_is_in_the_log(
    start: Callable, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(Journal, "space_needed", property(lambda _: 1 << 60))
    with caplog.at_level(logging.WARNING, logger="ciphermq"):
        await start()
    assert "free_mb=" in caplog.text


# --- who may ask ----------------------------------------------------------------------------------


async def test_other_sites_pages_read_nothing(start: Callable) -> None:
    rig: Rig = await start(http=ANYWHERE)
    browser = {"Accept-Language": "en"}
    async with http(rig.broker) as client:
        rebound = await client.get("/metrics", headers={"Host": "site.example", **browser})
        assert rebound.status_code == 421
        assert "http.hosts" in rebound.text
        foreign = await client.get("/metrics", headers={"Origin": "http://site.example"})
        assert foreign.status_code == 403
        for host in ("localhost:9", "127.0.0.1", "[::1]:80", socket.gethostname()):
            answer = await client.get("/metrics", headers={"Host": host, **browser})
            assert answer.status_code == 200, host
        scraper = await client.get("/metrics", headers={"Host": "broker-1.internal:7480"})
        assert scraper.status_code == 200


async def test_a_malformed_request_is_refused_and_the_server_goes_on(start: Callable) -> None:
    rig: Rig = await start(http=ANYWHERE)
    port = rig.broker.server.web.where[1]
    for sent, wanted in (
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n", b"HTTP/1.1 400 "),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nX: " + b"a" * 100_000, b"HTTP/1.1 431 "),
        (
            b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999999\r\n\r\n",
            b"HTTP/1.1 413 ",
        ),
        (b"DELETE /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n", b"HTTP/1.1 405 "),
        (b"GET /../secret HTTP/1.1\r\nHost: localhost\r\n\r\n", b"HTTP/1.1 404 "),
        (b"HEAD /health/live HTTP/1.0\r\n\r\n", b"HTTP/1.1 200 "),
    ):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(sent)
        writer.write_eof()
        answer = await reader.read()
        writer.close()
        assert answer.startswith(wanted), (sent[:30], answer[:60])
    async with http(rig.broker) as client:
        assert (await client.get("/health/live")).status_code == 200


# --- where it listens -----------------------------------------------------------------------------


async def test_a_taken_port_is_a_warning(start: Callable, caplog: pytest.LogCaptureFixture) -> None:
    first: Rig = await start(http=ANYWHERE)
    port = first.broker.server.web.where[1]
    with caplog.at_level(logging.WARNING, logger="ciphermq"):
        second: Rig = await start(http={"address": Address("127.0.0.1", port)})
    assert second.broker.server.web.where is None
    assert "http.address" in caplog.text
    alice = await second.client("alice")
    assert await alice.ask(List, what="queues") == []
