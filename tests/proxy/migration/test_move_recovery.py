"""A failed move keeps the messages of queues that RabbitMQ deletes while nobody uses them."""

from __future__ import annotations

import asyncio
import errno
import signal
from contextlib import nullcontext
from functools import partial

import pytest

from ciphermq.errors import MoveError
from ciphermq.proxy.migration import limits, main, methods, vhost_drain
from ciphermq.proxy.migration.amqp_client import AmqpClient
from ciphermq.proxy.migration.keep_alive import KeepAliveConsumers
from ciphermq.proxy.migration.queue_drain import QueueDrain
from ciphermq.proxy.migration.record import MoveRecordStore
from proxy.helpers.draining import broker, read
from proxy.helpers.traffic import Consumer, idle_consumers
from support.rabbit.moving import Site
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

QUEUES = ["invoices", "orders"]
COUNT = 100
NUMBERS = list(range(COUNT))


async def make_queues(site: Site, count: int = COUNT, **settings) -> None:
    for name in QUEUES:
        site.queue(name, **settings)
        await site.fill(name, count)


def expire(site: Site, name: str) -> None:
    """Delete a queue at both nodes, instead of waiting until it expires."""
    for node in (site.blue.node, site.green.node):
        node.api("DELETE", f"queues/{site.blue.quoted}/{name}")


async def moved_numbers(site: Site, name: str) -> list[int]:
    return [int(each.body) for each in await read(site.green, name)]


async def is_from_4_3(site: Site) -> bool:
    async with broker(site.blue) as source:
        await source.identify()
        return source.is_from(4, 3)


def let_keep_alives_hold_a_message(site: Site, patch: pytest.MonkeyPatch) -> None:
    """Give each keep-alive consumer a message, as RabbitMQ 4.3 always does."""
    patch.setattr(methods, "AmqpConsumeWithoutCredit", methods.AmqpConsume)
    site.blue.node.api("PUT", f"vhost-limits/{site.blue.quoted}/max-queues", {"value": len(QUEUES)})


def fill_disk(patch: pytest.MonkeyPatch, when) -> asyncio.Event:
    """Let all writes of the move's record fail, from the first record that `when` accepts."""
    write = MoveRecordStore.write
    full = asyncio.Event()

    def write_unless_full(store, record) -> None:
        if full.is_set() or when(record):
            full.set()
            raise OSError(errno.ENOSPC, "No space left on device")
        write(store, record)

    patch.setattr(MoveRecordStore, "write", write_unless_full)
    return full


async def test_ctrl_c_while_a_keep_alive_consumer_ends_loses_nothing(
    site: Site, monkeypatch
) -> None:
    await make_queues(site, auto_delete=True)
    let_keep_alives_hold_a_message(site, monkeypatch)
    release = KeepAliveConsumers.release

    async def release_and_interrupt(guard, queue, link) -> None:
        monkeypatch.setattr(KeepAliveConsumers, "release", release)
        keep_alive = guard._consumers[queue].link

        async def close_late() -> None:
            signal.raise_signal(signal.SIGINT)
            await asyncio.sleep(0.2)
            await AmqpClient.close(keep_alive)

        monkeypatch.setattr(keep_alive, "close", close_late)
        await release(guard, queue, link)

    monkeypatch.setattr(KeepAliveConsumers, "release", release_and_interrupt)
    await site.move("--to", "green", expect=main.STOPPED)
    await until_async(lambda: not site.blue.counts())

    await site.move("--to", "green")
    for name in QUEUES:
        assert sorted(await moved_numbers(site, name)) == NUMBERS


@pytest.mark.parametrize("cause", ["Ctrl-C", "refusal", "bug"])
@pytest.mark.parametrize("keep_alive", ["idle", "holding"])
async def test_auto_delete_queues_survive_a_stop_in_mid_move(
    site: Site, monkeypatch, keep_alive: str, cause: str
) -> None:
    await make_queues(site, auto_delete=True)
    if keep_alive == "holding":
        let_keep_alives_hold_a_message(site, monkeypatch)
    until_empty = QueueDrain._until_empty

    async def fail_once(*_) -> None:
        monkeypatch.setattr(QueueDrain, "_until_empty", until_empty)
        if cause == "Ctrl-C":
            signal.raise_signal(signal.SIGINT)
            await asyncio.Future()
        raise ZeroDivisionError if cause == "bug" else MoveError("the target refuses")

    monkeypatch.setattr(QueueDrain, "_until_empty", fail_once)
    monkeypatch.setattr(limits, "MOVE_PREFETCH", 10)
    with pytest.raises(ZeroDivisionError) if cause == "bug" else nullcontext():
        await site.move("--to", "green", expect=main.STOPPED)
    await until_async(lambda: not site.blue.counts())

    await site.move("--to", "green")
    for name in QUEUES:
        numbers = await moved_numbers(site, name)
        assert sorted(numbers) == NUMBERS
        if keep_alive == "idle" and not await is_from_4_3(site):
            assert numbers == NUMBERS


async def test_a_consumer_of_one_queue_does_not_cost_another_queue_its_messages(
    site: Site, monkeypatch
) -> None:
    """The consumer bypasses the proxy, and arrives after the move has found its queue unused."""
    await make_queues(site, arguments={"x-expires": 600_000, "x-queue-type": "quorum"})
    release = KeepAliveConsumers.release
    consumers = {}

    async def release_beside_a_consumer(guard, queue, link) -> None:
        with monkeypatch.context() as patch:
            if not consumers:
                consumers[queue] = await idle_consumers(site.blue.node.url(site.vhost), [queue])
                patch.setattr(limits, "MOVE_QUIET_TIMEOUT", 0.2)
            await release(guard, queue, link)

    with monkeypatch.context() as patch:
        patch.setattr(KeepAliveConsumers, "release", release_beside_a_consumer)
        patch.setattr(vhost_drain, "MOVE_QUEUES_AT_ONCE", 1)
        patch.setattr(vhost_drain, "QueueDrain", partial(QueueDrain, max_wait=3))
        said = await site.move("--to", "green", expect=main.STOPPED)
    ((consumed, connection),) = consumers.items()
    assert repr(consumed) in said
    await connection.close()
    (other,) = set(QUEUES) - {consumed}
    expire(site, other)

    await site.move("--to", "green")
    assert site.green.counts() == dict.fromkeys(QUEUES, COUNT)
    assert await moved_numbers(site, other) == NUMBERS


@pytest.mark.parametrize("count", [1, COUNT])
async def test_a_full_disk_before_the_first_message_keeps_queues_until_clients_return(
    site: Site, monkeypatch, count: int
) -> None:
    await make_queues(site, count, auto_delete=True)
    let_keep_alives_hold_a_message(site, monkeypatch)
    monkeypatch.setattr(limits, "MOVE_CLOSE_TIMEOUT", 120)
    full = fill_disk(monkeypatch, lambda record: record.step == "draining")
    moving = asyncio.create_task(site.move("--to", "green"))
    await until_async(lambda: moving.done() or (full.is_set() and not site.paused))
    await asyncio.wait([moving], timeout=0.5)  # the clients need a moment to reconnect

    assert (site.farm, site.paused) == ("blue", False)
    consumers = [Consumer(site.url, name, count) for name in QUEUES]
    async with asyncio.timeout(TIMEOUT):
        await asyncio.gather(*(each.run() for each in consumers))
    assert [sorted(each.seen) for each in consumers] == [NUMBERS[:count]] * len(QUEUES)
    with pytest.raises(OSError, match="No space"):
        await moving


@pytest.mark.parametrize(
    ("step", "held"), [("remapped", True), ("remapped", False), ("done", False)]
)
async def test_a_full_disk_after_the_last_message_loses_no_expiring_queue(
    site: Site, monkeypatch, step: str, held: bool
) -> None:
    """The move saves the messages while clients are held, and leaves them once clients are back."""
    await make_queues(site, arguments={"x-expires": 600_000})
    with monkeypatch.context() as patch:
        fill_disk(patch, lambda record: (record.step, record.held) == (step, held))
        with pytest.raises(OSError, match="No space"):
            await site.move("--to", "green")
    assert site.paused == held
    if held:
        for name in QUEUES:
            expire(site, name)

    await site.move("--to", "green")
    for name in QUEUES:
        assert await moved_numbers(site, name) == NUMBERS


async def test_an_undo_reverts_a_mapping_that_was_never_recorded(site: Site, monkeypatch) -> None:
    await make_queues(site)
    with monkeypatch.context() as patch:
        fill_disk(patch, lambda record: record.step == "remapped")
        with pytest.raises(OSError, match="--back"):
            await site.move("--to", "green")
    assert site.farm == "green"

    await site.move("--back")
    assert (site.farm, site.paused) == ("blue", False)
    assert site.blue.counts() == dict.fromkeys(QUEUES, COUNT)


async def test_an_undo_finishes_although_the_proxy_has_lost_its_map(
    site: Site, monkeypatch
) -> None:
    await make_queues(site)
    with monkeypatch.context() as patch:
        fill_disk(patch, lambda record: record.step == "remapped")
        with pytest.raises(OSError, match="No space"):
            await site.move("--to", "green")
    site.proxy("MAP", "UNMAP", site.vhost)

    await site.move("--back")
    assert not site.paused
    assert site.blue.counts() == dict.fromkeys(QUEUES, COUNT)


async def test_a_stop_after_the_mapping_names_the_queues_that_will_expire(
    site: Site, monkeypatch
) -> None:
    """The record's file is replaced, but its directory can't be synced."""
    await make_queues(site, arguments={"x-expires": 600_000})

    def fail_once_remapped(_directory) -> None:
        if site.record()["step"] == "remapped":
            raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr("ciphermq.proxy.migration.record.disk.sync_directory", fail_once_remapped)
        with pytest.raises(OSError, match=r"invoices, orders.* 600 s"):
            await site.move("--to", "green")

    await site.move("--to", "green")
    assert site.green.counts() == dict.fromkeys(QUEUES, COUNT)


async def test_a_move_that_cannot_save_auto_delete_queues_says_so(site: Site, monkeypatch) -> None:
    await make_queues(site, auto_delete=True)

    async def refuse(*_) -> None:
        raise MoveError("the broker refuses")

    monkeypatch.setattr(QueueDrain, "prepare", refuse)
    assert "auto-delete" in await site.move("--to", "green", "--json", expect=main.STOPPED)
