"""Whatever a client sends works on RabbitMQ or is clearly refused, and disturbs nobody else."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable
from contextlib import suppress

import pytest

from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import RabbitEngine, names
from ciphermq.cluster.move.check import check_cluster
from ciphermq.cluster.move.contents import JournalContents
from ciphermq.errors import BadRequest, NotFound, PreconditionFailed, ResourceLimit, Unroutable
from ciphermq.protocol.envelope import MAX_TIME_MS
from ciphermq.protocol.topology import Binding, ExchangeSpec, ExchangeType, QueueSpec
from ciphermq.server.broker.exchanges import TopicMatcher
from ciphermq.server.broker.state import MAX_TARGETS
from ciphermq.server.broker.topology import MAX_QUEUE_TTL
from cluster.helpers.rabbitmq_kit import options
from cluster.helpers.servers_kit import eventually, received, send
from support.queues.engine_kit import batch, consume, fetch
from support.rabbit.rabbitmq import Vhost

pytestmark = pytest.mark.extended

YEAR_MS = 365 * 86_400_000
PREFIXES = ["", "", "", "amq.", "amq.gen-", "ciphermq.", "dead.", "ciphermq", "AMQ."]
LETTERS = ["ab", "az09 _.:@#,/+-", "aö", "a=%'\"\\*~", "a\0\n\r\x85", "a漢😀"]
LENGTHS = [1, 2, 9, 63, 127, 128, 249, 250, 251, 255, 256]
NAMES = [
    "bob.größe",
    "amq.rabbitmq.reply-to",
    "amq.rabbitmq.trace",
    "ciphermq.delay.1",
    "\0other\0bystander",
    "x" * 127,
    "x" * 128,
    "x" * 250,
    " ",
    "../..",
    "az09 _.:@#,/+-",
]


@pytest.fixture
async def engine(first: RabbitEngine) -> AsyncIterator[RabbitEngine]:
    """An engine with another client, whose channels and connections the test must not close."""
    await first.declare_queue(QueueSpec("bystander"))
    _, consumer = await consume(first, "bystander", client="other")
    sent = [batch("bystander", client="other") for _ in range(2)]
    await send(first, sent[0])
    shared = first._publisher._channel, await first._reading.open()
    yield first
    await first.publish(sent[1])
    await eventually(lambda: len(consumer.got) >= 2)
    assert consumer.ids() == [each.header.batch_id for each in sent]
    assert (first._publisher._channel, await first._reading.open()) == shared
    assert not first._declarations._counter.done()


async def accepted(request: Awaitable[object]) -> bool:
    """Whether a request succeeds. Only a refusal that blames the request may end it otherwise."""
    with suppress(BadRequest, NotFound, Unroutable):
        await request
        return True
    return False


def some_names(seed: int, count: int) -> list[str]:
    chance = random.Random(seed)
    drawn = [
        chance.choice(PREFIXES)
        + "".join(chance.choices(chance.choice(LETTERS), k=chance.choice(LENGTHS)))
        for _ in range(count)
    ]
    return list(dict.fromkeys(NAMES + drawn))


async def test_a_queue_of_any_name_works_or_is_refused(engine: RabbitEngine) -> None:
    await engine.declare_exchange(ExchangeSpec("e"))
    working = set()
    for name in some_names(1, 30):
        if not await accepted(engine.declare_queue(QueueSpec(name))):
            assert not await accepted(fetch(engine, name))
            assert not await accepted(engine.bind(Binding("e", name)))
            assert not await accepted(engine.purge(name))
            assert not await accepted(engine.update_queue(name, {"max_tries": 2}))
            assert not await accepted(engine.delete_queue(name))
            assert await engine.payloads(name) == []
            continue
        working.add(name)
        sent, owner = batch(name), object()
        await engine.publish(sent)
        (got,) = await engine.fetch(name, client="r", owner=owner, messages=1)
        await engine.nack(owner, got.tag, None, requeue=False)
        assert await received(engine, f"dead.{name}") == [sent.header.batch_id]
    assert working >= {"x" * 250, " ", "../..", "az09 _.:@#,/+-"}


async def test_an_exchange_of_any_name_works_or_is_refused(engine: RabbitEngine) -> None:
    await engine.declare_queue(QueueSpec("q"))
    working = set()
    for name in ["amq.direct", *some_names(2, 30)]:
        if not await accepted(engine.declare_exchange(ExchangeSpec(name))):
            assert not await accepted(engine.bind(Binding(name, "q")))
            assert not await accepted(engine.delete_exchange(name))
            continue
        working.add(name)
        await engine.bind(Binding(name, "q", "k"))
        sent = batch("k", exchange=name)
        await engine.publish(sent)
        assert await received(engine, "q") == [sent.header.batch_id]
        await engine.delete_exchange(name)
    assert working >= {"amq.direct", "x" * 127, " "}


async def test_a_built_in_exchange_loses_its_bindings_when_it_is_deleted(
    engine: RabbitEngine, vhost: Vhost
) -> None:
    await engine.declare_exchange(ExchangeSpec("amq.direct"))
    await engine.bind(Binding("amq.direct", "bystander", "k"))
    await engine.delete_exchange("amq.direct")
    assert vhost.node.api("GET", f"bindings/{vhost.quoted}/e/amq.direct/q/bystander") == []


async def test_any_key_and_pattern_route_as_at_one_broker(engine: RabbitEngine) -> None:
    chance, matcher = random.Random(3), TopicMatcher()
    queues: dict[str, list[bytes]] = {f"q{number}": [] for number in range(4)}

    def words(lengths: list[int]) -> str:
        return ".".join(chance.choices(["a", "a", "ö", "", "*", "#"], k=chance.choice(lengths)))

    await engine.declare_exchange(ExchangeSpec("e", ExchangeType.TOPIC))
    for name in queues:
        await engine.declare_queue(QueueSpec(name))
    patterns = [words([0, 1, 2, 3, 5, 30]) for _ in range(20)]
    for pattern in {*patterns, "#.#.z", ".".join("#" * 60) + ".z", "漢" * 85, "漢" * 86}:
        name = sorted(queues)[len(pattern) % len(queues)]
        if await accepted(engine.bind(Binding("e", name, pattern))):
            matcher.add(pattern, name)
    keys = [words([0, 1, 2, 3, 5, 16, 17, 60]) for _ in range(25)]
    for key in [*keys, "." * 255, "漢" * 85, "amq.rabbitmq.reply-to.x"]:
        sent = batch(key, exchange="e")
        assert await accepted(engine.publish(sent)) == bool(matcher.match(key))
        for name in matcher.match(key):
            queues[name].append(sent.header.batch_id)
    for name, expected in queues.items():
        assert await received(engine, name, len(expected)) == expected
        assert await fetch(engine, name) == []
    assert sum(map(len, queues.values())) > 10


async def test_any_limit_expiry_and_delay_works(engine: RabbitEngine) -> None:
    edges = [128, 2**15, 2**16, 2**31 - 1, 2**31, 2**32 - 1, 2**32]
    for edge in [*edges, limits.MAX_QUEUE_BYTES - 1]:
        most = min(edge, limits.MAX_QUEUE_MESSAGES - 1)
        ttl_ms = min(max(edge, 2**31 - 1), int(MAX_QUEUE_TTL) * 1000)
        spec = QueueSpec(f"q{edge}", max_messages=most, max_bytes=max(edge, 2**15), ttl_ms=ttl_ms)
        await engine.declare_queue(spec)
        await engine.publish(batch(spec.name))
        assert await received(engine, spec.name)

    await engine.declare_queue(QueueSpec("q"))
    now = now_ms()
    for expires_ms in now + 2**32, now + 10 * YEAR_MS, now + 11 * YEAR_MS, MAX_TIME_MS:
        for due_ms in 0, now_ms() + 50:
            sent = batch(expires_ms=expires_ms, due_ms=due_ms)
            await engine.publish(sent)
            assert await received(engine, "q") == [sent.header.batch_id]
    for delay_ms in 2**31, 2**32, int(limits.MAX_DELAY) * 1000:
        await engine.publish(batch(due_ms=now + delay_ms, expires_ms=MAX_TIME_MS))


async def test_more_queue_names_than_fit_a_header_are_refused(engine: RabbitEngine) -> None:
    """The queues need not exist: RabbitMQ would close the connection before it looks."""
    await engine.declare_queue(QueueSpec("q"))
    many = ["q", *(f"{number:0250}" for number in range(MAX_TARGETS - 1))]
    for due_ms in 0, now_ms() + YEAR_MS:
        with pytest.raises(ResourceLimit):
            await engine._ingress.publish(batch(due_ms=due_ms), many)
        await engine._ingress.publish(batch(due_ms=due_ms), many[: names._MAX_LISTED // 255])


async def test_a_move_names_what_a_cluster_cannot_take_before_it_begins(
    vhost: Vhost, topology: PostgresTopology
) -> None:
    contents = JournalContents(
        [QueueSpec("bob.größe"), QueueSpec("q")],
        [ExchangeSpec("e", ExchangeType.TOPIC), ExchangeSpec("amq.mine")],
        [Binding("e", "q", "#.#.#")],
    )
    with pytest.raises(PreconditionFailed) as refusal:
        await check_cluster(options(vhost), topology._pool._database, contents)
    assert all(each in str(refusal.value) for each in ("bob.größe", "amq.mine", "#.#.#"))
