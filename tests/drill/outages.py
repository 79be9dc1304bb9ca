"""Events in which a process, a handler, a queue or a clock fails for a while."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable
from contextlib import ExitStack, suppress
from random import Random
from typing import Final

from ciphermq.testing.processes import descendants
from drill.clocks import DAY, HOUR, MINUTE
from drill.database import UNAVAILABLE
from drill.machines import SERVICES
from drill.shop import Shop
from drill.waiting import until

_DURATIONS: Final = (5, 25, 75)
"""Seconds: below all timeouts, over a relay's lease, and over the heartbeat's timeout."""

_TABLES: Final = {"shop": "steps", "billing": "invoices", "shipping": "parcels"}
"""Where each service's handler writes."""


async def kill(machine: str, shop: Shop, random: Random) -> None:
    """Kill one of the machine's processes, which stays down for a while."""
    unit, seconds = random.choice(shop.units[machine]), random.choice((0, *_DURATIONS))
    await shop.orders_in_flight(random)
    shop.site.note(f"SIGKILL for {unit.name}, down for {seconds} s")
    with shop.held(unit):
        unit.kill()
        await shop.clocks.sleep(seconds)


async def freeze(machine: str, shop: Shop, random: Random) -> None:
    """Stop one of the machine's processes with SIGSTOP, so that its connections stay open."""
    unit = random.choice(shop.units[machine])
    await _frozen(shop, random, unit.name, unit.send)


async def freeze_database(shop: Shop, random: Random) -> None:
    """Stop PostgreSQL with SIGSTOP."""
    async with shop.locks["database"]:
        await _frozen(shop, random, "PostgreSQL", shop.database.primary._signal_all)


async def restart_database(shop: Shop, random: Random) -> None:
    """Shut PostgreSQL down or kill it, and start it later."""
    async with shop.locks["database"]:
        primary = shop.database.primary
        end, seconds = random.choice([primary.stop, primary.kill]), random.choice(_DURATIONS)
        await shop.orders_in_flight(random)
        shop.site.note(f"{end.__name__} PostgreSQL, down for {seconds} s")
        end()
        await shop.clocks.sleep(seconds)
        primary.start()


async def kill_node(shop: Shop, random: Random) -> None:
    """Kill a RabbitMQ node, and start it again."""
    assert shop.nodes
    async with shop.locks["nodes"]:
        await shop.nodes.wait_until_spare(node := random.choice(shop.nodes.all))
        await shop.orders_in_flight(random)
        shop.site.note(f"SIGKILL for node {node.name}")
        node.kill()
        node.launch()
        await asyncio.to_thread(node.wait_until_ready)


async def freeze_node(shop: Shop, random: Random) -> None:
    """Stop a RabbitMQ node with SIGSTOP."""
    assert shop.nodes
    node = random.choice(shop.nodes.all)

    def send(number: signal.Signals) -> None:
        for pid in (node.pid, *descendants(node.pid)):
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    async with shop.locks["nodes"]:
        await shop.nodes.wait_until_spare(node)
        await _frozen(shop, random, f"node {node.name}", send)


async def cut_server(shop: Shop, random: Random) -> None:
    """Cut a server off from RabbitMQ until business goes on. Then cut the other one off, to which
    the clients have moved."""
    assert shop.nodes
    servers = list(zip(shop.units["broker"], shop.nodes.links, strict=True))
    async with shop.locks["broker"]:  # a deploy would wait for the server's readiness
        for unit, link in random.sample(servers, len(servers)):
            await shop.orders_in_flight(random)
            shop.site.note(f"{unit.name} is cut off from RabbitMQ")
            with link.cut():
                await shop.wait_for_business()
                shop.site.note(f"business goes on without {unit.name}")
            await until(unit.is_ready, f"the readiness of {unit.name}")


async def cut_all_servers(shop: Shop, random: Random) -> None:
    """Cut all servers off from RabbitMQ for so long that they refuse their clients."""
    assert shop.nodes
    seconds = random.choice(_DURATIONS[1:])
    async with shop.locks["broker"]:
        await shop.orders_in_flight(random)
        shop.site.note(f"all servers are cut off from RabbitMQ for {seconds} s")
        with ExitStack() as cuts:
            for link in shop.nodes.links:
                cuts.enter_context(link.cut())
            await shop.clocks.sleep(seconds)


async def rolling_deploy(shop: Shop, random: Random) -> None:
    """Replace each replica once its successor is ready, and restart each server."""
    for machine in random.sample(sorted(shop.units), len(shop.units)):
        async with shop.locks[machine]:
            for old in list(shop.units[machine]):
                new = old if machine == "broker" else shop.deploy(machine)
                await until(new.is_ready, f"the readiness of {new.name}")
                await shop.orders_in_flight(random)
                shop.site.note(f"SIGTERM for {old.name}")
                with shop.held(old):
                    await old.stop()
                    if new is not old:
                        shop.units[machine].remove(old)
                await until(new.is_ready, f"the readiness of {new.name}")


async def hang_handler(service: str, shop: Shop, random: Random) -> None:
    """Lock the handler's table for longer than its timeout, or until the service gives up."""
    seconds = random.choice((75, 240))
    shop.site.note(f"{_TABLES[service]} is locked for {seconds} s")
    async with shop.locks["database"]:
        connection = await shop.database.primary.connect(service)
    try:
        with suppress(*UNAVAILABLE):
            await connection.execute(f"BEGIN; LOCK {_TABLES[service]} IN EXCLUSIVE MODE")
        await shop.clocks.sleep(seconds)
    finally:
        connection.terminate()


async def fail_handler(shop: Shop, random: Random) -> None:
    """Make every call of a handler raise for a while."""
    service = random.choice(SERVICES)
    async with shop.locks["schema"]:
        await _constrain(shop, service, "outage", "false")
    await shop.clocks.sleep(random.choice(_DURATIONS))
    await _drop_constraint(shop, service, "outage")


async def redrive(shop: Shop, _: Random) -> None:
    """Have billing reject an order, and redrive it."""
    await reject_an_order(shop)
    await shop.operate("ciphermq dead redrive billing")


async def reject_an_order(shop: Shop) -> None:
    """Make one order fail until it is a dead letter. Then remove the cause."""

    async def is_given_up() -> bool:
        shop.clocks.skip(20)  # its twenty attempts take a quarter of an hour
        age = await shop.metric("broker", "ciphermq_queue_oldest_message_seconds", queue="billing")
        owed = await shop.metric("shop", "ciphermq_outbox_oldest_age_seconds")
        return age is not None and owed is not None and max(age, owed) < MINUTE

    async with shop.locks["schema"]:
        poison = max(shop.confirmed) + 3
        await _constrain(shop, "billing", "poison", f"order_id <> {poison}")
    placed = f"SELECT 1 FROM orders WHERE id >= {poison}"
    await until(lambda: shop.query("shop", placed), "the poison order")
    await shop.clocks.sleep(1.5 * MINUTE)
    await until(is_given_up, "the poison order's last attempt")
    await _drop_constraint(shop, "billing", "poison")


async def pause(shop: Shop, random: Random) -> None:
    """Pause a service's queue for minutes, hours or days."""
    queue, seconds = random.choice(SERVICES), random.choice((MINUTE, HOUR, 12 * HOUR))
    await shop.operate(f"ciphermq queues pause {queue}")
    for _ in range(4):
        await asyncio.sleep(2)
        shop.clocks.skip(seconds)
    async with shop.locks["operator"]:  # after any restore, which could bring the pause back
        await shop.operate(f"ciphermq queues resume {queue}")
    await shop.next_hour()


async def wrong_clock(shop: Shop, random: Random) -> None:
    """Set one machine's clock wrong, and correct it."""
    machine = random.choice(("broker", "database", *SERVICES))
    error = random.choice((-1, 1)) * random.choice((10 * MINUTE, DAY, 400 * DAY))
    shop.site.note(f"the clock of {machine} is wrong by {error:+} s")
    shop.clocks.step(machine, error)
    await shop.clocks.sleep(75)
    shop.clocks.step(machine, -error)
    shop.site.note(f"the clock of {machine} is right")


async def weeks(shop: Shop, _: Random) -> None:
    """Let 32 days pass, so that every certificate and CRL of the set-up expires."""
    for _step in range(8):
        async with shop.locks["operator"]:
            shop.clocks.skip(4 * DAY)
        await asyncio.sleep(2)  # the clients ask for their certificates
        await shop.next_hour()
        await shop.wait_for_business()


async def _frozen(
    shop: Shop, random: Random, name: str, send: Callable[[signal.Signals], None]
) -> None:
    seconds = random.choice(_DURATIONS[1:])
    await shop.orders_in_flight(random)
    shop.site.note(f"SIGSTOP for {name}, for {seconds} s")
    send(signal.SIGSTOP)
    try:
        await shop.clocks.sleep(seconds)
    finally:
        send(signal.SIGCONT)


async def _constrain(shop: Shop, service: str, name: str, check: str) -> None:
    """Have the handler's table refuse the rows that fail `check`."""
    drop = f"ALTER TABLE {_TABLES[service]} DROP CONSTRAINT IF EXISTS {name}"
    await shop.query(service, f"{drop}, ADD CONSTRAINT {name} CHECK ({check}) NOT VALID")
    shop.site.note(f"{_TABLES[service]} has CHECK ({check})")


async def _drop_constraint(shop: Shop, service: str, name: str) -> None:
    async with shop.locks["schema"]:  # after any restore, which would bring it back
        drop = f"ALTER TABLE {_TABLES[service]} DROP CONSTRAINT IF EXISTS {name}"
        await shop.query(service, drop)
