"""One run: play a plan on the simulated runtime, and check the promises."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from ciphermq.client.payloads.assembly import FileAssembly
from ciphermq.identity.files import IdentitySettings
from ciphermq.server.broker.queues import Queue
from simulation.checkers import Violation, violations
from simulation.deployments import copy_of_deployment
from simulation.plan import Plan
from simulation.runtime.memo import memoised
from simulation.runtime.scratch import scratch_directory
from simulation.runtime.substitutions import substituted
from simulation.runtime.tls import simulated_tls
from simulation.scenario import play
from simulation.timeline import Entry, Timeline
from simulation.world import World

OPENSSL_EVERY: Final = 19
"""A prime, so that these seeds meet every other choice that a seed's number makes."""
_HANDSHAKE_WRITES: Final = 2


@dataclass(frozen=True)
class Result:
    """How a run went."""

    violations: list[Violation]
    timeline: Timeline


def uses_openssl(seed: int) -> bool:
    """Whether the seed's connections have real TLS, and not the stand-in."""
    return seed % OPENSSL_EVERY == 0


def run(plan: Plan, watch: Callable[[Entry], None] | None = None) -> Result:
    """Simulate a plan. Nothing else may run in this process meanwhile.

    `watch` gets each entry of the timeline at once, so it shows where a run hangs.
    """
    with scratch_directory() as directory, Path(os.devnull).open("rb") as null:
        world = World(plan, directory, null.fileno())
        world.timeline.watch = watch
        others = [name for feature in world.features for name in feature.identities()]
        clients = dict.fromkeys([*world.plan.actors, *others])
        world.deployment = copy_of_deployment(directory, clients)
        for name in () if world.plan.settings.numbering else world.plan.senders:
            path = world.deployment.identity(name)
            replace(IdentitySettings.read(path), numbering=False).write(path)
        if real := uses_openssl(plan.seed):
            world.network.whole_writes = _HANDSHAKE_WRITES
        with (
            _without_collections(),
            substituted(world.scheduler, world.network),
            simulated_tls(real=real),
            memoised(),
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
    gc.collect(0)  # the product collects this generation when a client is dropped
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
    # The collector can't see a queue's entries, which refer to it. So the queues of killed brokers
    # would stay, and through their consumers the whole run.
    for each in gc.get_objects(0) + gc.get_objects(1):
        if type(each) is Queue:
            vars(each).clear()
        elif type(each) is FileAssembly:
            each.close()  # its finaliser would close the number later, when it is another file's
