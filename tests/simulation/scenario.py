"""What a run does: set up, work under faults, and drain without them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from pathlib import Path
from typing import Any, Final

from simulation.applications import Application
from simulation.broker import BrokerProgram
from simulation.faults import FaultInjector
from simulation.plan import BROKER, EXCHANGE, OUTBOX_SENDER
from simulation.receivers import InboxReceiver
from simulation.runtime.process import Machine
from simulation.senders import DirectSender, OutboxSender
from simulation.world import World

_DRAIN: Final = 400.0
"""Seconds in which everything must drain: more than an ack timeout and the longest back-off."""
_HOSTILE_DRAIN: Final = 5.0
_OPERATION: Final = 2_000.0
"""Seconds in which the operator's work must end, besides those that it skips."""
_MOST_STEPS: Final = 1_000_000
"""A run that takes more events spins."""


def play(world: World) -> None:
    """Play the world's plan, and leave in its ledger what the checkers need."""
    plan, features = world.plan, world.features
    world.scheduler.actor = world.operator = world.new_process(Machine("operator"))
    world.broker = BrokerProgram(world)
    for feature in features:
        feature.prepare()
    world.start(BROKER, world.broker.main)
    if not _operate(world, "set-up", [_set_up(world)]):
        return

    world.busy = True
    for application in _applications(world):
        world.applications[application.name] = application
        world.start(application.name, application.main)
    injector = FaultInjector(world)
    injector.schedule()
    work = [asyncio.sleep(plan.seconds), *(feature.operate() for feature in features)]
    _operate(world, "work", work)

    world.busy = False
    injector.end()
    world.timeline.note("the faults stop")
    if _drain(world) and _operate(world, "conclusion", [_conclude(world)]):
        _drain(world)
    for feature in features:
        feature.finish()
    world.programs[BROKER].process.kill()
    world.timeline.counts["frames searched for plaintext"] += len(world.ledger.seen_by_broker)
    files = sorted(path for path in world.deployment.server_dir.rglob("*") if path.is_file())
    world.ledger.seen_by_broker += [*world.drive.contents().values(), *map(Path.read_bytes, files)]
    logs = (each.detail for each in world.timeline.entries if each.who == BROKER)
    world.ledger.seen_by_broker.append("\n".join(logs).encode(errors="replace"))
    world.timeline.note("the end")


def _applications(world: World) -> list[Application]:
    found: list[Application] = [InboxReceiver(world, name) for name in world.plan.receivers]
    for name in world.plan.senders:
        found.append((OutboxSender if name == OUTBOX_SENDER else DirectSender)(world, name))
    return found + [each for feature in world.features for each in feature.programs()]


async def _set_up(world: World) -> None:
    """Make the queues and the exchange, before any fault."""
    for name in world.plan.receivers:
        async with Application(world, name).connected() as client:
            await client.register_key()
            await client.declare_exchange(EXCHANGE, "fanout")
            await client.bind(EXCHANGE, name)
            await client.update_queue(name, max_messages=world.plan.settings.queue_limit)
    for feature in world.features:
        await feature.set_up()


async def _conclude(world: World) -> None:
    for feature in world.features:
        await feature.conclude()


def _operate(world: World, what: str, work: Iterable[Coroutine[Any, Any, None]]) -> bool:
    """Run `work` in the operator's process; return whether all of it has succeeded."""

    def ended(task: asyncio.Task[None]) -> None:
        if (error := task.exception()) is not None:
            world.unexpected(error)
        tasks.remove(task)

    tasks = [world.operator.loop.create_task(each) for each in work]
    for task in tasks:
        task.add_done_callback(ended)
    if not _run_until(world, lambda: not tasks, _OPERATION):
        world.ledger.left_over.append(f"the operator's {what} has not ended")
    return not tasks and not world.ledger.errors


def _drain(world: World) -> bool:
    def recovered() -> bool:
        """Clients must work again once the broker behaves, and report what it has withheld."""
        own = [each for each in world.features if each.broker == "hostile"]
        return not any(list(each.unfinished()) for each in own)

    hostile = world.plan.hostile
    _run_until(world, recovered, _DRAIN)
    if _run_until(world, lambda: not _left_over(world), _HOSTILE_DRAIN if hostile else _DRAIN):
        return True
    _run_until(world, recovered, _DRAIN)  # from what was handled meanwhile
    left = _left_over(world)
    world.ledger.left_over += left
    return not left


def _left_over(world: World) -> list[str]:
    found = [text for each in world.applications.values() if (text := each.unfinished())]
    if (engine := world.broker.engine) is None:
        return [*found, "the broker doesn't serve"]
    if engine.pending_bytes:  # a dead letter, say, that `peek` shows only once it is durable
        found.append("the journal has records to write")
    for name in world.queues:
        info = engine.queue(name)
        if info is not None and info.batches + info.messages_delayed:
            found.append(
                f"{name} has {info.messages_ready} ready, {info.messages_unacked} unacked and "
                f"{info.messages_delayed} delayed messages"
            )
    return found + [text for feature in world.features for text in feature.unfinished()]


def _run_until(world: World, condition: Callable[[], bool], seconds: float) -> bool:
    """Run until `condition` holds, for `seconds` at most, and not beyond an unexpected error."""
    scheduler = world.scheduler
    deadline = scheduler.now - world.skipped + seconds
    while not condition():
        if scheduler.now - world.skipped >= deadline or world.ledger.errors:
            return False
        over: list[bool] = []
        scheduler.after(0.125, lambda over=over: over.append(True))  # type: ignore[misc]
        while not over:
            scheduler.step()
        if scheduler.steps > _MOST_STEPS:
            world.ledger.left_over.append("the run spins")
            return False
    return True
