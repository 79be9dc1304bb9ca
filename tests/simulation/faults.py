"""Makes the faults of a plan happen."""

from __future__ import annotations

import random
from functools import partial

from ciphermq._common.limits import KIB
from simulation.plan import BROKER, Fault
from simulation.runtime.network import Endpoint
from simulation.runtime.process import Process
from simulation.world import Program, World


class FaultInjector:
    """Has a method for each of the plan's `FAULT_KINDS`."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._busy_port: int | None = None
        """The connection with the work in flight for which the present fault has waited."""

    def schedule(self) -> None:
        """Let each fault happen at its time, counted from now."""
        for fault in self._world.plan.faults:
            self._world.scheduler.after(fault.at, partial(self._arm, fault))

    def end(self) -> None:
        """Repair the disk and the clocks. Broken connections stay broken."""
        self._world.drive.repair()
        for program in self._world.programs.values():
            program.machine.clock_error = 0
        for feature in self._world.features:
            feature.repair()

    def _arm(self, fault: Fault) -> None:
        """Most faults wait for work in flight: an idle system has little to lose."""
        world = self._world
        choices = random.Random(f"{world.plan.seed}/fault at {fault.at}")
        inject = partial(self._inject, fault, choices)
        if choices.random() < 0.25:
            inject(None)
            return

        def at_work(port: int) -> None:
            delay = choices.choice((0, choices.random() * world.plan.settings.disk_latency))
            world.scheduler.after(delay, partial(inject, port))

        def without_work() -> None:
            if at_work in world.on_work:
                world.on_work.remove(at_work)
                inject(None)

        world.on_work.append(at_work)
        world.scheduler.after(0.8 * (world.plan.seconds - fault.at), without_work)

    def _inject(self, fault: Fault, choices: random.Random, busy_port: int | None) -> None:
        if not self._world.busy:
            return
        self._busy_port = busy_port
        if fault.feature is None:
            getattr(self, "_" + fault.kind.replace("-", "_"))(choices)
        for feature in self._world.features:
            if feature.name == fault.feature:
                feature.inject(fault.kind, choices)

    def _note(self, kind: str, detail: str = "") -> None:
        self._world.happened(f"FAULT {kind}", detail)

    # --- the network ----------------------------------------------------------------------------

    def _connection(self, kind: str, choices: random.Random) -> Endpoint | None:
        if not (connections := self._world.network.connections()):
            return None
        busy = [each for each in connections if each.address[1] == self._busy_port]
        end = choices.choice(busy or connections)
        self._note(kind, f"{end.process.machine.name}:{end.address[1]}")
        return end

    def _cut(self, choices: random.Random) -> None:
        if (end := self._connection("cut", choices)) is not None:
            # What one side sends is lost for a while before, so that answers are outstanding.
            choices.choice((end, end.peer)).silent = True
            cut = partial(self._world.network.break_connection, end, told=(end, end.peer))
            self._world.scheduler.after(choices.choice((0, 0.1, 0.5)), cut)

    def _half_open(self, choices: random.Random) -> None:
        if (end := self._connection("half-open", choices)) is not None:
            told = choices.choice(((), (end,), (end.peer,)))
            self._world.network.break_connection(end, told=told)

    def _stall(self, choices: random.Random) -> None:
        if (end := self._connection("stall", choices)) is not None:
            until = self._world.scheduler.now + choices.choice((0.2, 1, 8))
            for each in choices.choice(((end,), (end.peer,), (end, end.peer))):
                each.stalled_until = until

    # --- processes ------------------------------------------------------------------------------

    def _kill(self, process: Process, kind: str, *, power_cut: bool) -> None:
        if process.alive and self._world.busy:
            self._note(kind, process.machine.name)
            process.kill(power_cut=power_cut)

    def _kill_broker(self, choices: random.Random, *, power_cut: bool = False) -> None:
        def kill() -> None:
            kind = "power-cut" if power_cut else "kill-broker"
            self._kill(self._world.programs[BROKER].process, kind, power_cut=power_cut)

        if choices.random() < 0.6:
            self._world.drive.before_call(choices.randrange(choices.choice((3, 12))), kill)
        else:
            self._world.programs[BROKER].process.after_events(choices.randrange(60), kill)

    def _power_cut(self, choices: random.Random) -> None:
        self._kill_broker(choices, power_cut=True)

    def _restart_broker(self, _choices: random.Random) -> None:
        self._note("restart-broker")
        self._world.programs[BROKER].process.after(0, self._world.broker.stop)

    def _client(self, choices: random.Random) -> Program:
        programs = self._world.programs
        ends = self._world.network.connections()
        busy = [each.process.machine.name for each in ends if each.address[1] == self._busy_port]
        names = [name for name in programs if name != BROKER]
        return programs[choices.choice([name for name in busy if name in names] or names)]

    def _kill_client(self, choices: random.Random) -> None:
        process = self._client(choices).process
        kill = partial(self._kill, process, "kill-client", power_cut=choices.random() < 0.3)
        process.after_events(choices.randrange(60), kill)

    def _cancel_client(self, choices: random.Random) -> None:
        program = self._client(choices)
        process, task = program.process, program.task

        def cancel() -> None:
            self._note("cancel-client")
            task.cancel()

        def cancel_twice() -> None:  # the second time while it closes
            cancel()
            process.after_events(choices.randrange(20), partial(process.after, 0, task.cancel))

        how = choices.choice((cancel, cancel, cancel_twice))
        process.after_events(choices.randrange(40), partial(process.after, 0, how))

    # --- the disk and the clocks ------------------------------------------------------------------

    def _full_disk(self, choices: random.Random) -> None:
        drive = self._world.drive
        self._note("full-disk")
        drive.fill(choices.choice((0, 3 * KIB, 40 * KIB)))
        self._world.scheduler.after(choices.choice((0.3, 1, 4)), drive.repair)

    def _io_error(self, choices: random.Random) -> None:
        self._note("io-error")
        self._world.drive.fail_call(choices.randrange(10))

    def _clock_step(self, choices: random.Random) -> None:
        machine = choices.choice(list(self._world.programs.values())).machine
        # Two clocks stay within the five minutes that the product allows between them.
        machine.clock_error = choices.choice((-140, -3, 3, 140))
        self._note("clock-step", f"{machine.name} is {machine.clock_error} s ahead")
