"""A second process relays the Outbox, whenever the first doesn't."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from contextlib import suppress

from ciphermq.errors import StoreError
from simulation.applications import Application, idle
from simulation.features import Feature
from simulation.features.helpers._queues import pause
from simulation.plan import OUTBOX_SENDER, RECEIVERS, Plan
from simulation.senders import OutboxSender


class TwoRelays(Feature):
    share = 0.07

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        return plan.with_actors(OUTBOX_SENDER, RECEIVERS[0])

    def programs(self) -> Iterable[Application]:
        return (SecondRelay(self.world, f"{OUTBOX_SENDER}-2", OUTBOX_SENDER),)


class SecondRelay(Application):
    """Relays for a moment, again and again."""

    async def work(self) -> None:
        first = self.world.applications[OUTBOX_SENDER]
        assert isinstance(first, OutboxSender)
        first.drains = True
        with first.open_outbox() as outbox:
            async with self.connected() as client:
                while await pause(self.world, 10):
                    with suppress(StoreError):
                        async with client.relay(outbox):
                            self.world.happened("the second relay runs")
                            await asyncio.sleep(self.choices.choice((0.005, 0.05, 0.3)))
        await idle()
