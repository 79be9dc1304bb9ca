"""Gives a run a world of its own, and leaves nothing of it that a later run could notice."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from simulation.deployments import copy_of_deployment
from simulation.plan import CLIENTS, Plan
from simulation.runtime.memo import memoised
from simulation.runtime.substitutions import substituted
from simulation.runtime.tls import simulated_tls
from simulation.world import World

_MEMORY: Final = Path("/dev/shm")
_OPENSSL_EVERY: Final = 19
"""A prime, so that these seeds meet every other choice that a seed's number makes."""
_HANDSHAKE_WRITES: Final = 2


def uses_openssl(seed: int) -> bool:
    """Whether the seed's connections have real TLS, and not the stand-in."""
    return seed % _OPENSSL_EVERY == 0


def scratch_directory() -> tempfile.TemporaryDirectory[str]:
    """A temporary directory, in memory if possible: SQLite's syncs take no time there."""
    in_memory = tempfile.tempdir is None or not Path(tempfile.tempdir).is_relative_to(_MEMORY)
    place = _MEMORY if in_memory and os.access(_MEMORY, os.W_OK) else None
    return tempfile.TemporaryDirectory(prefix="ciphermq-simulation-", dir=place)


@contextmanager
def isolated_world(plan: Plan) -> Iterator[World]:
    """A world with its deployment, in which the product runs for the length of the block."""
    with scratch_directory() as directory, Path(os.devnull).open("rb") as null:
        world = World(plan, Path(directory), null.fileno())
        world.deployment = copy_of_deployment(world.directory, CLIENTS)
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
                yield world
            finally:
                _dispose(world)


@contextmanager
def _without_collections() -> Iterator[None]:
    """Keep the garbage collector from running finalisers at moments that no seed decides."""
    hooks, enabled = sys.get_asyncgen_hooks(), gc.isenabled()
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
