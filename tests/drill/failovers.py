"""Events in which the services' PostgreSQL loses commits, or hands over to its standby."""

from __future__ import annotations

from asyncio import to_thread
from random import Random
from typing import Final

from drill.shop import Shop

_CUT_OFF: Final = (75, 75, 75, 25)
"""Seconds: mostly over a handler's timeout, which cancels its commit and so makes that visible."""


async def switchover(shop: Shop, random: Random) -> None:
    """Promote the standby as planned. The old primary shuts down, or stays up and read-only."""
    database, stays = shop.database, random.random() < 0.7
    async with shop.locks["database"]:
        await shop.orders_in_flight(random)
        shop.site.note(f"switchover: the old primary {'is read-only' if stays else 'shuts down'}")
        await to_thread(database.switch_over, keep_connections=stays)
        await _go_on_with_the_new_primary(shop)


async def promotion(shop: Shop, random: Random) -> None:
    """Cut the standby off, and promote it later. The old primary crashes, or goes silent."""
    database, seconds, is_silent = shop.database, random.choice(_CUT_OFF), random.random() < 0.5
    async with shop.locks["database"]:
        # No order commits without the standby, so these must already wait for their handlers.
        with shop.frozen(*shop.units["billing"], *shop.units["shipping"]):
            await shop.orders_in_flight(random)
            await to_thread(database.cut_off)
        shop.site.note(f"the standby is cut off for {seconds} s")
        await shop.clocks.sleep(seconds)
        shop.site.note(f"promotion: the old primary {'is silent' if is_silent else 'crashes'}")
        await to_thread(database.primary.freeze if is_silent else database.primary.crash)
        await to_thread(database.promote)
        await _go_on_with_the_new_primary(shop)


async def unflushed_crash(shop: Shop, random: Random) -> None:
    """Turn `synchronous_commit` off, and crash with all such commits still in memory."""
    async with shop.locks["database"]:
        primary, seconds = shop.database.primary, random.choice((0, 5, 25))
        await to_thread(primary.set, synchronous_commit="off")
        await to_thread(primary.stop_flushing)
        await shop.orders_in_flight(random)
        await shop.clocks.sleep(random.choice((3, 10)))
        shop.site.note(f"PostgreSQL crashes with synchronous_commit off, down for {seconds} s")
        await to_thread(primary.crash)
        await shop.clocks.sleep(seconds)
        await to_thread(primary.start)


async def _go_on_with_the_new_primary(shop: Shop) -> None:
    """Rebuild the old primary only later: its restart would end the connections that must move."""
    await shop.wait_for_business()
    await to_thread(shop.database.rebuild_standby)
