"""One run: play a plan on the simulated runtime, and check the promises."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from simulation.checkers import Violation, violations
from simulation.plan import Plan
from simulation.runtime.substitutions import substituted
from simulation.scenario import play
from simulation.timeline import Timeline
from simulation.world import World

_MEMORY: Final = Path("/dev/shm")


@dataclass(frozen=True)
class Result:
    """How a run went."""

    violations: list[Violation]
    timeline: Timeline


def run(plan: Plan) -> Result:
    """Simulate a plan. Nothing else may run in this process meanwhile."""
    # SQLite's syncs take no time in memory.
    place = _MEMORY if os.access(_MEMORY, os.W_OK) else None
    with (
        tempfile.TemporaryDirectory(prefix="ciphermq-simulation-", dir=place) as directory,
        Path(os.devnull).open("rb") as null,
    ):
        world = World(plan, Path(directory), null.fileno())
        with (
            _without_collections(),
            substituted(world.scheduler, world.network),
            world.timeline.with_logs(world.unexpected),
        ):
            try:
                play(world)
            finally:
                _dispose(world)
    return Result(violations(world.ledger, hostile=plan.hostile), world.timeline)


@contextmanager
def _without_collections() -> Iterator[None]:
    """Keep the garbage collector from running finalisers at moments that no seed decides."""
    hooks, enabled = sys.get_asyncgen_hooks(), gc.isenabled()
    gc.collect()
    gc.disable()
    sys.set_asyncgen_hooks(firstiter=None, finalizer=lambda _generator: None)
    try:
        yield
    finally:
        sys.set_asyncgen_hooks(*hooks)
        if enabled:
            gc.enable()


def _dispose(world: World) -> None:
    world.timeline.ended = True
    for process in world.processes:
        process.alive = False
    for process in world.processes:
        process.dispose()
    world.scheduler.clear()
    asyncio._set_running_loop(None)
