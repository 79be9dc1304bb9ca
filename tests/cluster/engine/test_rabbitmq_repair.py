"""What the catalog has and RabbitMQ lacks is declared again, and nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from aiormq.abc import AbstractChannel

from ciphermq._common.clock import now_ms
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine, declarations, repair
from ciphermq.cluster.engine.declarations import DUE, EXPIRED
from ciphermq.cluster.engine.peers import notices
from ciphermq.errors import ClusterError, PreconditionFailed, ResourceLimit, Unroutable
from ciphermq.protocol.topology import Binding, ExchangeSpec, ExchangeType, QueueSpec
from cluster.helpers.rabbitmq_kit import options
from cluster.helpers.servers_kit import eventually, received, running, send
from support.queues.engine_kit import batch, consume, fetch
from support.rabbit.rabbitmq import Vhost

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(declarations, "_COUNT_INTERVAL", 0.2)
    monkeypatch.setattr(notices, "_CHECK_INTERVAL", 0.2)
    monkeypatch.setattr(repair, "_CHECK_INTERVAL", 3600.0)  # tests ask for these themselves


def recreated(*engines: RabbitEngine) -> int:
    return sum(int(engine.stats()["queues_recreated"]) for engine in engines)


def only_on_use(engine: RabbitEngine) -> None:
    """Keep the periodic count from repairing a queue first."""
    engine._declarations.on_missing = lambda _: None


async def fan_out(engine: RabbitEngine, *queues: str) -> None:
    await engine.declare_exchange(ExchangeSpec("e", ExchangeType.FANOUT))
    for name in queues:
        await engine.declare_queue(QueueSpec(name))
        await engine.bind(Binding("e", name))


async def test_a_queue_that_nobody_uses_is_repaired_and_reported_once(
    first: RabbitEngine,
    second: RabbitEngine,
    operator: AbstractChannel,
    vhost: Vhost,
    caplog: pytest.LogCaptureFixture,
) -> None:
    await fan_out(first, "q", "other")
    await operator.queue_delete("q")
    await eventually(lambda: recreated(first, second) > 0)
    bindings = f"bindings/{vhost.quoted}/e/e/q/q"
    await eventually(lambda: bool(vhost.node.api("GET", bindings)))
    sent = batch("", exchange="e")
    await send(second, sent)
    assert await received(first, "q") == [sent.header.batch_id]
    assert recreated(first, second) == 1
    assert [each.levelname for each in caplog.records if "lost" in each.message] == ["ERROR"]


async def test_every_use_of_a_missing_queue_repairs_it(
    first: RabbitEngine, operator: AbstractChannel
) -> None:
    only_on_use(first)
    await first.declare_exchange(ExchangeSpec("e"))
    uses: list[Callable[[str], Awaitable[object]]] = [
        lambda name: first.declare_queue(QueueSpec(name, inbox=True)),
        lambda name: send(first, batch(name)),
        lambda name: send(first, batch("", receivers=(name,))),
        lambda name: consume(first, name),
        lambda name: fetch(first, name),
        lambda name: first.peek(name, batches=1),
        first.purge,
        lambda name: first.bind(Binding("e", name)),
        lambda name: first.delete_queue(name, if_empty=True),
    ]
    for number, use in enumerate(uses):
        await first.declare_queue(QueueSpec(f"q{number}", inbox=True))
        await operator.queue_delete(f"q{number}")
        await use(f"q{number}")
        assert recreated(first) == number + 1


async def test_a_consumer_goes_on_and_a_delayed_batch_and_a_dead_letter_arrive(
    first: RabbitEngine, operator: AbstractChannel
) -> None:
    only_on_use(first)
    for name in "q", "dead.q", "later":
        await first.declare_queue(QueueSpec(name))
    _, consumer = await consume(first)
    await eventually(lambda: first._manager.consumers_here("q") == 1)
    for name in "q", "dead.q", "later":
        await operator.queue_delete(name)

    delayed, rejected = batch("later", due_ms=now_ms() + 1800), batch()
    await send(first, delayed)
    await send(first, rejected)
    await eventually(lambda: bool(consumer.got))
    await first.nack(consumer, consumer.got[0].tag, None, requeue=False)
    await eventually(lambda: recreated(first) == 3)
    assert await received(first, "dead.q") == [rejected.header.batch_id]
    assert await received(first, "later") == [delayed.header.batch_id]
    assert not consumer.ended


async def test_exchanges_and_bindings_are_repaired(
    first: RabbitEngine, operator: AbstractChannel, vhost: Vhost
) -> None:
    await fan_out(first, "a", "b")
    await operator.exchange_delete("e")
    await send(first, batch("", exchange="e"))

    await operator.queue_unbind("b", "e", "")  # no publish notices that
    first._repair.check_soon()
    await eventually(lambda: bool(vhost.node.api("GET", f"bindings/{vhost.quoted}/e/e/q/b")))
    await send(first, batch("", exchange="e"))
    assert await received(first, "a", 2) == await received(first, "b", 2)
    assert recreated(first) == 0


async def test_a_binding_that_rabbitmq_refuses_holds_up_no_other(
    first: RabbitEngine,
    operator: AbstractChannel,
    vhost: Vhost,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """RabbitMQ 4.3 refuses stored patterns with three or four `#`, which earlier ones accept."""
    await fan_out(first, "a", "b", "c")
    bind = first._declarations.bind

    async def refuse_one(*bindings: Binding) -> None:
        if any(each.queue == "b" for each in bindings):
            raise PreconditionFailed("at most 2 are allowed")
        await bind(*bindings)

    monkeypatch.setattr(first._declarations, "bind", refuse_one)
    for name in "a", "c":
        await operator.queue_unbind(name, "e", "")
    first._repair.check_soon()
    paths = [f"bindings/{vhost.quoted}/e/e/q/{name}" for name in ("a", "c")]
    await eventually(lambda: all(vhost.node.api("GET", path) for path in paths))
    await eventually(lambda: "at most 2" in caplog.text)


async def test_the_servers_own_queues_and_notices_are_repaired(
    first: RabbitEngine, second: RabbitEngine, operator: AbstractChannel
) -> None:
    await first.declare_queue(QueueSpec("short", ttl_ms=1))
    await first.declare_queue(QueueSpec("dead.short"))
    await first.declare_queue(QueueSpec("q"))
    groups: list[str] = []
    second.on_group_change(groups.append)
    await first._declarations.delete_queue(first._notices._queue)
    for name in EXPIRED, DUE:
        await operator.queue_delete(name)
    await operator.exchange_delete("ciphermq.changes")
    await eventually(lambda: recreated(first, second) >= 2)
    await eventually(lambda: "" in groups)  # it has been told that it may have missed notices

    expired, delayed = batch("short"), batch(due_ms=now_ms() + 1500)
    await send(first, expired)
    await send(first, delayed)
    assert await received(first, "q") == [delayed.header.batch_id]
    assert await received(first, "dead.short") == [expired.header.batch_id]

    def is_heard() -> bool:
        first.tell_servers("team")
        return "team" in groups

    await eventually(is_heard)


async def test_a_server_that_starts_on_a_rebuilt_cluster_declares_everything(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    await topology.start()
    for spec in QueueSpec("q"), QueueSpec("dead.q"), QueueSpec("left"), ExchangeSpec("e"):
        await topology.add(spec)
    await topology.bind(Binding("e", "q", "k"))
    await topology.leave(["left"])
    async with running(vhost, topology) as engine:
        await eventually(lambda: recreated(engine) == 2)
        await eventually(lambda: bool(vhost.node.api("GET", f"bindings/{vhost.quoted}/e/e/q/q")))
    assert vhost.counts().keys() & {"q", "dead.q", "left"} == {"q", "dead.q"}


async def test_a_server_that_has_missed_deletions_brings_nothing_back(
    first: RabbitEngine, second: RabbitEngine, vhost: Vhost, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fan_out(first, "q", "unbound")
    await first.declare_exchange(ExchangeSpec("deleted"))
    await second._topology.learn()
    monkeypatch.setattr(second._topology, "follows", lambda _: None)
    await first.unbind(Binding("e", "unbound"))
    await first.delete_exchange("deleted")
    await first.delete_queue("q")

    await second._repair._bind([Binding("e", "unbound")])
    await second._repair.exchange("deleted")
    assert not await second._repair.queue("q")
    with pytest.raises(Unroutable):
        await send(second, batch("", exchange="e"))
    assert "q" not in vhost.counts()
    assert vhost.node.api("GET", f"exchanges/{vhost.quoted}/deleted") is None
    assert vhost.node.api("GET", f"bindings/{vhost.quoted}/e/e/q/unbound") == []
    assert recreated(first, second) == 0


async def test_a_deletion_waits_for_a_repair_that_has_begun(
    first: RabbitEngine,
    second: RabbitEngine,
    operator: AbstractChannel,
    topology: PostgresTopology,
    vhost: Vhost,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    only_on_use(first)
    only_on_use(second)
    await first.declare_queue(QueueSpec("q"))
    await operator.queue_delete("q")
    declare, deletions = first._declarations.queue, []

    async def waits_or_is_done() -> bool:
        query = "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)"
        return deletions[0].done() or await topology._pool.ask(lambda each: each.fetchval(query))

    async def declare_after_a_deletion(spec: QueueSpec) -> None:
        deletions.append(asyncio.create_task(second.delete_queue("q")))
        await eventually(waits_or_is_done)
        await declare(spec)

    monkeypatch.setattr(first._declarations, "queue", declare_after_a_deletion)
    await first._repair.queue("q")
    await deletions[0]
    assert "q" not in vhost.counts()


async def test_a_refused_declaration_names_its_cause(
    first: RabbitEngine, operator: AbstractChannel, topology: PostgresTopology, vhost: Vhost
) -> None:
    await first.declare_queue(QueueSpec("q"))
    rejected = batch()
    await send(first, rejected)
    await operator.queue_declare("exclusive", exclusive=True)
    await operator.queue_declare("queue limit in vhost is reached", durable=True)
    for name in "exclusive", "queue limit in vhost is reached":
        with pytest.raises(PreconditionFailed):
            await first.declare_queue(QueueSpec(name))

    limit = f"vhost-limits/{vhost.quoted}/max-queues"
    vhost.node.api("PUT", limit, {"value": 1})
    for name in "new", "n" * 250, "inequivalent arg":  # RabbitMQ cuts a long reason off
        with pytest.raises(ResourceLimit, match="max-queues"):
            await first.declare_queue(QueueSpec(name))
    with pytest.raises(ResourceLimit):
        await first.publish(batch(due_ms=now_ms() + 600_000))
    with pytest.raises(ClusterError, match="max-queues"):
        await RabbitEngine(options(vhost), topology).start()

    # A dead letter waits until its queue can be made.
    _, consumer = await consume(first)
    await eventually(lambda: bool(consumer.got))
    refused, declare = asyncio.Event(), first._declarations.queue

    async def note_refusal(spec: QueueSpec) -> None:
        try:
            await declare(spec)
        finally:
            refused.set()

    first._declarations.queue = note_refusal
    moved = asyncio.ensure_future(first.nack(consumer, consumer.got[0].tag, None, requeue=False))
    await refused.wait()
    vhost.node.api("DELETE", limit)
    await moved
    assert await received(first, "dead.q") == [rejected.header.batch_id]
