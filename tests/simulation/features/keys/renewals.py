"""The CA's operator renews certificates while messages flow."""

from __future__ import annotations

import asyncio

from ciphermq._common.clock import now_ms
from ciphermq.identity import enrol
from simulation.features import Feature


class Renewals(Feature):
    async def operate(self) -> None:
        plan, deployment = self.world.plan, self.world.deployment
        for name in self.choices.sample(plan.actors, 2):
            await asyncio.sleep(self.choices.uniform(0, plan.seconds / 2))
            enrol.renew(deployment.identity(name), authority=deployment.authority, now_ms=now_ms())
            self.world.happened("renewed a certificate", name)
