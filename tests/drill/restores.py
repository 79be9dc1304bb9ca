"""The runbook "Restore a service's database". The commands are read from its page."""

from __future__ import annotations

import re
import time
from collections import Counter
from datetime import UTC, datetime
from random import Random
from typing import Final

from drill.checks import HOPS
from drill.clocks import MINUTE
from drill.shop import Shop
from support.user import runbooks

_PAGE: Final = "runbooks/service-database"
_PAGE_URL: Final = "postgresql://db.example.org/"


async def restore_database(service: str, shop: Shop, random: Random) -> None:
    """Back a service's database up, let it work on, and restore it.

    Each service of the shop receives and sends, so both parts of the page apply.
    """
    receivers = runbooks.commands(_PAGE, without="The sender's database")
    resending = [each for each in receivers if each.startswith("ciphermq ")]
    other = "The receiver's database" if service == "shop" else "The sender's database"
    dump, *restore = (it for it in runbooks.commands(_PAGE, without=other) if it not in resending)

    def on_primary(command: str) -> str:
        return re.sub(rf"{_PAGE_URL}(\w+)", lambda it: shop.database.primary.url(it[1]), command)

    async with shop.locks["operator"]:
        since = datetime.fromtimestamp(time.time() + shop.clocks.skipped - MINUTE, UTC)
        async with shop.locks["schema"]:
            async with shop.locks["database"]:
                await shop.operate(on_primary(dump.replace("billing", service)))
            await shop.clocks.sleep(random.choice((15, 40)))
            await shop.orders_in_flight(random)
            async with shop.locks["database"], shop.locks[service]:
                await _restore(shop, service, [on_primary(each) for each in restore])

        # Another event may have kept a sender from reading its last receipts.
        for _ in range(1 if len(shop.events) == 1 else 2):
            await shop.wait_until_ready()
            for sender in sorted({hop.sender for hop in HOPS if hop.receiver == service}):
                for command in resending:
                    await shop.operate(
                        command.replace("--to billing", f"--to {service}")
                        .replace(f"{_PAGE_URL}shop", shop.database.url(sender))
                        .replace("TIME", f"{since:%Y-%m-%d %H:%M} UTC")
                    )
            await shop.clocks.sleep(15)


async def _restore(shop: Shop, service: str, commands: list[str]) -> None:
    with shop.held(*shop.units[service]):
        for unit in shop.units[service]:
            await unit.stop()
        before = await _sent(shop, service)
        for command in commands:
            await shop.operate(command)
        lost = before - await _sent(shop, service)
        shop.site.note(f"{service} has lost its rows of the orders {sorted(lost)}")
        shop.lost_rows[service] += lost


async def _sent(shop: Shop, service: str) -> Counter[int]:
    """The orders for which the service has committed a message."""
    hop = next(hop for hop in HOPS if hop.sender == service)
    return Counter(order for order, _ in await shop.query(service, f"SELECT {hop.sent}"))
