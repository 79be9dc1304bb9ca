"""One round: a new shop, some events under traffic, the recovery, and the checks."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Final, NamedTuple

from drill import checks, emergencies, failovers, ledger, outages, restores
from drill.machines import SERVICES
from drill.shop import Shop
from drill.waiting import DrillFailed, until

Event = Callable[[Shop, Random], Awaitable[None]]

_ANYWHERE: Final[dict[str, Event]] = {
    **{f"kill-{each}": partial(outages.kill, each) for each in ("broker", *SERVICES)},
    **{f"freeze-{each}": partial(outages.freeze, each) for each in ("broker", *SERVICES)},
    "rolling-deploy": outages.rolling_deploy,
    "restart-database": outages.restart_database,
    "freeze-database": outages.freeze_database,
}
_FAILOVERS: Final[dict[str, Event]] = {
    "switchover": failovers.switchover,
    "promotion": failovers.promotion,
}
ON_THE_CLUSTER: Final[dict[str, Event]] = {
    **_ANYWHERE,
    **_FAILOVERS,
    "kill-node": outages.kill_node,
    "freeze-node": outages.freeze_node,
    "cut-server": outages.cut_server,
    "cut-all-servers": outages.cut_all_servers,
}
OF_THE_DATABASE: Final[dict[str, Event]] = {
    **_FAILOVERS,
    "unflushed-crash": failovers.unflushed_crash,
    "restore-a-service-database": partial(restores.restore_database, "billing"),
    "restore-a-service-database-sender": partial(restores.restore_database, "shop"),
}
"""The events in which the services' database goes back in time, or moves."""
ON_ONE_BROKER: Final[dict[str, Event]] = {
    **_ANYWHERE,
    **OF_THE_DATABASE,
    "hung-handler": partial(outages.hang_handler, "billing"),
    "hung-async-handler": partial(outages.hang_handler, "shop"),
    "failing-handler": outages.fail_handler,
    "pause": outages.pause,
    "redrive": outages.redrive,
    "wrong-clock": outages.wrong_clock,
    "weeks": outages.weeks,
    "stolen-client-key": partial(emergencies.stolen_client_key, has_files=True),
    "stolen-client-key-no-files": partial(emergencies.stolen_client_key, has_files=False),
    "stolen-broker": partial(emergencies.lost_broker, "runbooks/keys", "A stolen broker"),
    "lost-broker-disk": partial(emergencies.lost_broker, "runbooks/broker-data", "With a backup"),
    "lost-broker-disk-no-backup": partial(
        emergencies.lost_broker, "runbooks/broker-data", "Without a backup"
    ),
    "restore-the-ca": emergencies.restore_the_ca,
    "retire-a-service": emergencies.retire_a_service,
}
NOT_WITH_KEYS: Final = ("restore-a-service-database", "stolen-client-key")
"""Prefixes of the events that may lose a booking or its entry, which `order_by_key` forbids."""
_WAITED_OUT: Final = {*ON_THE_CLUSTER, "unflushed-crash", "failing-handler", "pause", "redrive"}
"""Events that give no service a reason to exit, as a hung handler or a revoked certificate does."""


class Outcome(NamedTuple):
    """A round that has passed."""

    failures: Counter[str]
    """How many messages have visibly failed, for each documented reason."""
    recovery: float
    """The shop's seconds from the end of the last event until no message was waiting."""
    coverage: list[str]
    """How far the round has exercised ``--batch`` and ``--keys``."""


async def play(shop: Shop, names: Sequence[str], seed: int, speed: int) -> Outcome:
    """Run these events at about the same time. `speed`: the shop's seconds in a real one."""
    shop.events = list(names)
    async with asyncio.TaskGroup() as background:
        ticking = background.create_task(_tick(shop, speed))
        async with shop.customers():
            await shop.wait_for_business()
            async with asyncio.TaskGroup() as events:
                for name in names:
                    events.create_task(_happen(shop, name, Random(f"{seed} {name}")))
            ended = shop.clocks.elapsed
            await shop.wait_until_ready()
            await shop.wait_for_business()
        await _wait_until_idle(shop)
        recovery = shop.clocks.elapsed - ended
        await checks.new_event_arrives(shop)
        await _wait_until_idle(shop)
        ticking.cancel()
    found, failures = await checks.effects(shop)
    found += await checks.order_by_key(shop) + unexpected_exits(shop.exits, names)
    await _give_up_expected_failures(shop)
    found += await checks.dead_letters(shop) + await checks.plaintext(shop)
    if found := found or await _lasting_alerts(shop):
        raise DrillFailed("\n".join(found))
    return Outcome(failures, recovery, await _coverage(shop))


def unexpected_exits(exits: Mapping[str, int], events: Sequence[str]) -> list[str]:
    """A broker's exits don't count: it refuses to start without its database or RabbitMQ."""
    if not _WAITED_OUT.issuperset(events):
        return []
    return [
        f"{name} exited {count}× in place of waiting"
        for name, count in exits.items()
        if name.startswith(SERVICES)
    ]


async def _coverage(shop: Shop) -> list[str]:
    found = []
    if shop.site.variant.batch:
        query = "SELECT count(*), count(DISTINCT xmin::text) FROM invoices"
        ((invoices, commits),) = await shop.query("billing", query)
        found.append(f"{invoices} invoices in {commits} commits")
    if shop.site.variant.keys:
        query = "SELECT count(*), count(DISTINCT transaction) FROM entries"
        ((entries, commits),) = await shop.query("billing", query)
        logs = (shop.site.root / "logs").glob("billing-*")
        failed = sum(each.read_text().count(ledger.FAILURE) for each in logs)
        found.append(f"{entries} bookings in {commits} commits with {failed} failed calls")
    return found


async def _tick(shop: Shop, speed: int) -> None:
    while speed > 1:
        await asyncio.sleep(1 / (speed - 1))
        shop.clocks.skip(1)


async def _happen(shop: Shop, name: str, random: Random) -> None:
    await asyncio.sleep(random.uniform(0, 3))
    shop.site.note(f"{name} begins")
    await (ON_THE_CLUSTER if shop.nodes else ON_ONE_BROKER)[name](shop, random)
    shop.site.note(f"{name} is over")


async def _wait_until_idle(shop: Shop) -> None:
    """Wait for each queue and Outbox in the order of an order's way, and then once more."""

    async def is_idle(service: str) -> bool:
        for queue in shop.queues(service):
            age = await shop.metric("broker", "ciphermq_queue_oldest_message_seconds", queue=queue)
            if age != 0:
                return False
        return not await shop.query(service, "SELECT 1 FROM ciphermq_outbox_waiting LIMIT 1")

    for service in 2 * SERVICES:
        await until(partial(is_idle, service), f"the queue and the Outbox of {service} to drain")


async def _give_up_expected_failures(shop: Shop) -> None:
    """Cancel the messages that a runbook says can't be sent, which ends their alert."""
    for service in SERVICES:
        with shop.outbox(service) as outbox:
            entries = await asyncio.to_thread(outbox.failed)
        if ids := {
            one for each in entries if each.code in shop.expected for one in each.message_ids
        }:
            await shop.site.do(
                f"ciphermq outbox cancel {shop.database.url(service)} {' '.join(ids)}"
            )


async def _lasting_alerts(shop: Shop) -> list[str]:
    """Clients withdraw their alerts at their hourly checks, so allow three of those."""
    for _ in range(3):
        if not (firing := await checks.alerts(shop)):
            return []
        shop.site.note(f"waiting an hour: {firing}")
        await shop.next_hour()
        await asyncio.sleep(3)
        await shop.wait_until_ready()
    return await checks.alerts(shop)
