"""The broker makes checkpoints and compacts all the time, crashes meanwhile, and loses its cache.

It has no checker of its own: the journal alone must keep every promise.
"""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial

from ciphermq._common.limits import KIB
from ciphermq.server.engine.embedded import EmbeddedEngine, EmbeddedOptions
from ciphermq.server.journal.marks import CHECKPOINT
from ciphermq.server.server import Server
from simulation.features import Feature
from simulation.plan import BROKER, Plan
from simulation.runtime.process import Process, current


class Upkeep(Feature):
    share = 0.05
    broker = "honest"
    excludes = ("large", "office")

    @classmethod
    def adjust(cls, plan: Plan, choices: random.Random) -> Plan:
        longer = replace(plan, seconds=plan.seconds + 3)  # for the restarts
        return longer.with_settings(
            segment_size=choices.choice((8 * KIB, 16 * KIB)), checkpoint=choices.choice((1, 3))
        )

    def engine_options(self, options: EmbeddedOptions) -> EmbeddedOptions:
        if self.chance(0.3) and self.world.drive.damage(CHECKPOINT):
            self.world.happened("FAULT damaged checkpoint")
        return options

    def broker_started(self, server: Server, engine: EmbeddedEngine) -> None:
        process = current(self.world.scheduler)

        def changed_a_name() -> None:
            if self.chance(0.15):
                process.after_events(self.choices.randrange(4), partial(self._crash, process))

        self.world.drive.on_new_name = changed_a_name

    def _crash(self, process: Process) -> None:
        if self.world.busy:
            self.world.happened("FAULT crash in upkeep", BROKER)
            process.kill(power_cut=self.chance(0.7))
