"""One run: set up, work under faults, drain without them, and check the promises."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ciphermq._common.clock import now_ms
from simulation.applications import Application
from simulation.authority import renew_certificates, revoke_a_client
from simulation.broker import BrokerProgram
from simulation.checkers import Violation, violations
from simulation.faults import FaultInjector
from simulation.plan import (
    BROKER,
    CLIENTS,
    DIRECT_SENDER,
    EXCHANGE,
    GROUP,
    OUTBOX_SENDER,
    OWNER,
    RECEIVERS,
    REVOKED,
    Plan,
)
from simulation.receivers import InboxReceiver
from simulation.runtime.process import Machine
from simulation.runtime.substitutions import substituted
from simulation.senders import DirectSender, GroupOwner, OutboxSender, RevokedSender
from simulation.timeline import Timeline
from simulation.world import World
from support.deployment import make_deployment

_DRAIN: Final = 400.0
"""Seconds in which everything must drain: more than an ack timeout and the longest back-off."""
_HOSTILE_DRAIN: Final = 5.0
_QUIET: Final = 3.0
"""Seconds without work for receivers, after which their Inboxes hold no stored messages."""
_MOST_STEPS: Final = 1_000_000
"""A run that takes more events spins. A sound one takes some 20,000."""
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
                _play(world)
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


def _play(world: World) -> None:
    plan, scheduler = world.plan, world.scheduler
    scheduler.actor = operator = world.new_process(Machine("operator"))
    world.deployment = make_deployment(world.directory, CLIENTS, at_ms=now_ms())
    broker = BrokerProgram(world)
    world.start(BROKER, broker.main)
    setup = operator.loop.create_task(_set_up(world))
    if not _run_until(world, setup.done, 60):
        world.ledger.left_over.append("the queues could not be set up")
        return
    if (error := setup.exception()) is not None:
        world.unexpected(error)
        return

    world.busy = True
    receivers = [InboxReceiver(world, name) for name in RECEIVERS]
    applications = [OutboxSender(world, OUTBOX_SENDER), DirectSender(world, DIRECT_SENDER)]
    if "group" in plan.features:
        applications.append(GroupOwner(world, OWNER))
    if "revocation" in plan.features:
        applications.append(RevokedSender(world, REVOKED))
        operator.loop.create_task(revoke_a_client(world))
    if "renewals" in plan.features:
        operator.loop.create_task(renew_certificates(world))
    for each in (*receivers, *applications):
        world.start(each.name, each.main)
    injector = FaultInjector(world, broker)
    injector.schedule()
    _run_until(world, lambda: False, plan.seconds)

    world.busy = False
    injector.end()
    world.timeline.note("the faults stop")

    def left_over() -> list[str]:
        found = [text for each in applications if (text := each.unfinished())]
        if any(scheduler.now - each.last_active < _QUIET for each in receivers):
            found.append("a receiver is still working, or keeps restarting")
        return found + _waiting(broker)

    _run_until(world, lambda: not left_over(), _HOSTILE_DRAIN if plan.hostile else _DRAIN)
    world.ledger.left_over += left_over()
    world.programs[BROKER].process.kill()
    files = sorted(path for path in world.deployment.server_dir.rglob("*") if path.is_file())
    world.ledger.seen_by_broker += [*world.drive.contents().values(), *map(Path.read_bytes, files)]
    world.timeline.note("the end")


async def _set_up(world: World) -> None:
    """Make the queues, the exchange and the group, before any fault."""
    for name in RECEIVERS:
        async with Application(world, name).connected() as client:
            await client.register_key()
    async with Application(world, OWNER).connected() as client:
        await client.declare_exchange(EXCHANGE, "fanout")
        for name in RECEIVERS:
            await client.bind(EXCHANGE, name)
            await client.update_queue(name, max_messages=world.plan.settings.queue_limit)
        if "group" in world.plan.features:
            await client.register_key()
            group = await client.groups.create(GROUP, RECEIVERS)
            world.ledger.removed_keys.add(group.key_id)


def _waiting(broker: BrokerProgram) -> list[str]:
    """What the broker still holds for the receivers."""
    if broker.engine is None:
        return ["the broker doesn't serve"]
    found = []
    for name in (*RECEIVERS, GROUP):
        info = broker.engine.queue(name)
        if info is not None and info.batches + info.messages_delayed:
            found.append(
                f"{name} has {info.messages_ready} ready, {info.messages_unacked} unacked and "
                f"{info.messages_delayed} delayed messages"
            )
    return found


def _run_until(world: World, condition: Callable[[], bool], seconds: float) -> bool:
    """Run until `condition` holds, for `seconds` at most, and not beyond an unexpected error."""
    scheduler = world.scheduler
    deadline = scheduler.now + seconds
    while not condition():
        if scheduler.now >= deadline or world.ledger.errors or scheduler.steps > _MOST_STEPS:
            return False
        over: list[bool] = []
        scheduler.after(0.25, lambda over=over: over.append(True))  # type: ignore[misc]
        while not over:
            scheduler.step()
    return True


def _dispose(world: World) -> None:
    world.timeline.ended = True
    for process in world.processes:
        process.alive = False
    for process in world.processes:
        process.dispose()
    world.scheduler.clear()
    asyncio._set_running_loop(None)
