"""What all parts of one run share, and the supervisor that starts each program again."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ciphermq.identity.identity import Identity
from simulation.features import available
from simulation.ledger import Ledger, Route
from simulation.plan import EXCHANGE, Plan
from simulation.runtime.disk import Drive
from simulation.runtime.network import Network
from simulation.runtime.process import Machine, Process
from simulation.runtime.scheduler import SECOND, Scheduler
from simulation.runtime.threads import SimulatedPool
from simulation.timeline import Timeline
from support.queues.deployment import Deployment

if TYPE_CHECKING:
    from simulation.applications import Application
    from simulation.broker import BrokerProgram

Main = Callable[[], Coroutine[Any, Any, None]]


class World:
    """One run's machines, and its records."""

    def __init__(self, plan: Plan, directory: Path, descriptor: int) -> None:
        """`directory` takes the real files; `descriptor` is any open one."""
        self.plan = plan = plan.adjusted()
        settings = plan.settings
        self.directory = directory
        self.scheduler = Scheduler(plan.seed)
        self.network = Network(
            self.scheduler, settings.network_latency, settings.network_window, descriptor
        )
        self.drive = Drive(self.scheduler, settings.disk_latency)
        self.timeline = Timeline(self.scheduler)
        self.ledger = Ledger()
        self.deployment: Deployment
        self.broker: BrokerProgram
        self.operator: Process
        self.applications: dict[str, Application] = {}
        self.programs: dict[str, Program] = {}
        self.processes: list[Process] = []
        self.busy = False
        """Whether messages are being sent and faults happen."""
        self.queues = list(plan.receivers)
        """The queues that must be empty at the end."""
        self.routes = [Route((each,)) for each in plan.receivers]
        """Where the senders send. A feature adds its own in `set_up`."""
        if len(plan.receivers) > 1:
            self.routes.append(Route(plan.receivers))
        self.routes.append(Route(plan.receivers, EXCHANGE))
        self.on_work: list[Callable[[int], None]] = []
        """Each is called once, with the client's port, when a batch or an ack passes the broker."""
        self.skipped = 0.0
        """The seconds that `skip` has let pass."""
        self.features = [available()[name](self) for name in plan.features]

    def skip(self, seconds: float) -> None:
        """Let time pass at once, as if all machines were suspended: their timers fire late.

        Programs that are to be down meanwhile are held first (`Program.hold`).
        """
        self.happened("time passes", f"{seconds:.0f} s")
        self.skipped += seconds
        self.scheduler.now_ns += round(seconds * SECOND)

    def identity(self, name: str) -> Identity:
        """Open a client's identity. Outside of any process, the operator's clock counts."""
        actor = self.scheduler.actor
        self.scheduler.actor = actor if isinstance(actor, Process) else self.operator
        try:
            return self.deployment.load(name)
        finally:
            self.scheduler.actor = actor

    def new_process(self, machine: Machine) -> Process:
        """A process that runs nothing yet."""
        process = Process(self.scheduler, machine, self.unexpected)
        process.loop.default_pool = SimulatedPool(self.scheduler)
        self.processes.append(process)
        return process

    def start(self, name: str, main: Main) -> None:
        """Run a program on a machine of its own."""
        self.programs[name] = Program(self, Machine(name), main)

    def unexpected(self, error: BaseException) -> None:
        """Record an exception that should not have happened, unless a feature allows it."""
        if self.timeline.ended:
            return
        actor = self.scheduler.actor
        machine = actor.machine.name if isinstance(actor, Process) else ""
        if isinstance(error, BaseExceptionGroup):
            for each in error.exceptions:
                self.unexpected(each)
        elif any(feature.allows(error, machine) for feature in self.features):
            self.happened(f"allowed {type(error).__name__}", str(error))
        else:
            self.timeline.note(f"UNEXPECTED {type(error).__name__}", str(error))
            self.ledger.errors.append("".join(traceback.format_exception(error)))

    def happened(self, what: str, detail: str = "") -> None:
        """Put something on the timeline, and count it."""
        self.timeline.counts[what] += 1
        self.timeline.note(what, detail)


class Program:
    """A program that is started again whenever it has ended, as by systemd."""

    def __init__(self, world: World, machine: Machine, main: Main) -> None:
        self.machine = machine
        self.process: Process
        self.task: asyncio.Task[None]
        self._world = world
        self._main = main
        self._held = False
        self._launch()

    def hold(self) -> None:
        """Keep it down once its process has ended. The caller kills, cancels or stops that."""
        self._held = True

    def release(self) -> None:
        """Let it run again."""
        self._held = False
        self._world.scheduler.after(0, self._start)

    def _start(self) -> None:
        if not self._held and not self.process.alive:
            self._launch()

    def _launch(self) -> None:
        self.process = self._world.new_process(self.machine)
        self.process.on_kill.append(self._start_later)
        self.task = self.process.loop.create_task(self._run())
        self.task.add_done_callback(self._ended)

    async def _run(self) -> None:
        self._world.timeline.note("starts")
        await self._main()

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._world.unexpected(error)
        self._world.timeline.note("exits")
        self.process.kill()

    def _start_later(self, _power_cut: bool) -> None:
        scheduler = self._world.scheduler
        scheduler.after(scheduler.random("restarts").choice((0.02, 0.3, 1.5)), self._start)
