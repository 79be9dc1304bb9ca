"""Receivers nack some messages."""

from __future__ import annotations

from typing import Final

import ciphermq
from simulation.applications import Application
from simulation.checkers import order_holds_for_one_sender_queue_and_consumer
from simulation.features import Feature
from simulation.ledger import Sent
from simulation.promises import excuse

NACKED: Final = excuse(
    order_holds_for_one_sender_queue_and_consumer,
    "docs/guides/python.md",
    "as long as nothing is nacked",
)


class Nacks(Feature):
    share = 0.2

    async def handling(
        self, application: Application, message: ciphermq.Message, sent: Sent | None
    ) -> bool:
        if sent is None or not self.chance(0.15):
            return False
        sent.excuse(NACKED)
        self.world.happened("nacks", str(sent))
        message.nack(delay=self.choices.choice((0, 0.5)))
        return True
