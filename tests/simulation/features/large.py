"""Some payloads go in chunks."""

from __future__ import annotations

import random
from typing import Final

from ciphermq._common.limits import MIB
from simulation.applications import Application
from simulation.checkers import order_holds_for_one_sender_queue_and_consumer
from simulation.features import Feature
from simulation.ledger import Sent
from simulation.plan import DIRECT_SENDER, Plan
from simulation.promises import excuse

_OVERTAKEN: Final = excuse(
    order_holds_for_one_sender_queue_and_consumer,
    "docs/guides/python.md",
    "what is sent meanwhile comes first",
)


class LargePayloads(Feature):
    share = 0.06
    _left = 2

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        return plan.with_actors(DIRECT_SENDER)

    def sending(self, application: Application, sent: Sent) -> None:
        if application.name == DIRECT_SENDER and self._left and self.chance(0.15):
            self._left -= 1
            sent.resize(self.choices.randrange(MIB, 9 * MIB // 4))
            sent.excuse(_OVERTAKEN)
            self.world.timeline.counts["large"] += 1
