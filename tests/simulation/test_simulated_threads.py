"""The stacks of simulated threads are used again without harm."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from simulation.runtime.process import Machine, Process
from simulation.runtime.scheduler import Scheduler
from simulation.runtime.threads import SimulatedThread


def live(work: Callable[[Process], object]) -> None:
    """One process with one thread, from its start to its disposal."""
    scheduler = Scheduler(0)
    scheduler.actor = process = Process(scheduler, Machine("any"), on_error=print)
    SimulatedThread(scheduler, target=work, args=(process,)).start()
    try:
        scheduler.step()
        process.kill()
        process.dispose()
    finally:
        asyncio._set_running_loop(None)


def test_a_thread_that_ends_after_its_process_leaves_a_usable_stack() -> None:
    ran: list[Process] = []
    live(Process.kill)
    live(ran.append)
    assert len(ran) == 1
