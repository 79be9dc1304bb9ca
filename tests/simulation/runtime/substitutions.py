"""What is replaced in the product during a simulation, and restored afterwards.

The core takes time, threads, sockets, jitter and ids from the few names that `_seams` lists;
tests/project/test_simulated_names.py keeps it from taking them elsewhere. The journal gets its disk
through `StoreOptions.files`.

Keys, encapsulations and signatures have no seam, and keep the system's randomness. Signatures are
only made again until they have the usual length, because lengths decide where segments and packets
end.
"""

from __future__ import annotations

import fcntl
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from cryptography import x509

from ciphermq._common import chance, clock, disk, system
from ciphermq._common.process import debugger, threads
from ciphermq.client.receiving.calls import watchdog
from ciphermq.client.sync import handler_threads
from ciphermq.client.sync import receiver as blocking_receiver
from ciphermq.crypto.keystore import signatures
from ciphermq.database.sqlite import store as sqlite_store
from ciphermq.service.calls.borrowed_loop import BorrowedLoop
from ciphermq.transport import keepalive_thread, sockets
from simulation.runtime.network import Network
from simulation.runtime.process import current
from simulation.runtime.scheduler import SECOND, Scheduler
from simulation.runtime.threads import (
    Signal,
    SimulatedEvent,
    SimulatedFuture,
    SimulatedLock,
    SimulatedPool,
    SimulatedQueue,
    SimulatedThread,
    in_simulated_thread,
    sleep,
)

_Replacement = tuple[object, str, object]
"""A module or class, one of its names, and what that name stands for during a simulation."""

_P256_SIZE: Final = 70
_P384_SIZE: Final = 103
"""The most frequent lengths of the signatures of clients and of the CA."""
_SMALL_PAGES: Final[_Replacement] = sqlite_store, "_PAGE_SIZE", 2048
"""Each commit of an Inbox or an Outbox writes and sums up several whole pages."""


@contextmanager
def substituted(scheduler: Scheduler, network: Network) -> Iterator[None]:
    """Let the product run on the simulation's time, threads, network and random choices."""
    with ExitStack() as stack:
        for owner, name, new in (
            *_seams(scheduler, network, stack),
            *_even_lengths(),
            _SMALL_PAGES,
        ):
            stack.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, new)
        yield


def _seams(scheduler: Scheduler, network: Network, stack: ExitStack) -> list[_Replacement]:
    return [
        (clock, "source", _clocks(scheduler)),
        (chance, "jitter", scheduler.random("jitter")),
        (chance, "ids", scheduler.random("ids")),
        (threads, "Thread", partial(SimulatedThread, scheduler)),
        (threads, "Event", partial(SimulatedEvent, scheduler)),
        (threads, "Condition", partial(Signal, scheduler)),
        (threads, "SimpleQueue", partial(SimulatedQueue, scheduler)),
        (threads, "Future", partial(SimulatedFuture, scheduler)),
        (threads, "Threads", partial(SimulatedPool, scheduler)),
        (threads, "standard_pool", partial(SimulatedPool, scheduler)),
        (threads, "shared", SimulatedPool(scheduler)),
        (handler_threads, "threading", _threading(scheduler)),
        (blocking_receiver, "threading", _threading(scheduler)),
        (keepalive_thread, "keep_alive", lambda _connection: None),  # no loop is ever blocked
        (watchdog, "watching", nullcontext),
        (debugger, "watching", nullcontext),  # its real thread acts at moments that no seed decides
        (BorrowedLoop, "inside", property(lambda _: not in_simulated_thread())),
        (sockets, "listen", network.listen),
        (sockets, "connect", network.connect),
        (disk, "claim", partial(_claim, scheduler, stack, {}, disk.claim)),
        (system, "sync", lambda _descriptor: None),  # real files lose nothing here
    ]


def _clocks(scheduler: Scheduler) -> SimpleNamespace:
    """Stands for the module `time`, on the machine of the process that runs."""
    return SimpleNamespace(
        time=lambda: current(scheduler).time_ns() / SECOND,
        time_ns=lambda: current(scheduler).time_ns(),
        monotonic=lambda: current(scheduler).monotonic_ns() / SECOND,
        monotonic_ns=lambda: current(scheduler).monotonic_ns(),
        clock_gettime_ns=lambda _clock: current(scheduler).boottime_ns(),
        sleep=partial(sleep, scheduler),
    )


def _threading(scheduler: Scheduler) -> SimpleNamespace:
    """Stands for the module `threading` in the blocking receiver, which a service uses."""
    simulated = {
        "Thread": partial(SimulatedThread, scheduler),
        "Event": partial(SimulatedEvent, scheduler),
        "Lock": partial(SimulatedLock, scheduler),
    }
    return SimpleNamespace(**vars(threading) | simulated)


def _even_lengths() -> list[_Replacement]:
    """The real functions that sign, each repeated until its result has the usual length."""

    def even(owner: object, name: str, fits: Callable[[Any], bool]) -> _Replacement:
        make = getattr(owner, name)

        def repeat(*arguments: Any, **options: Any) -> Any:
            while not fits(made := make(*arguments, **options)):
                pass
            return made

        return owner, name, repeat

    def of_ca(made: x509.Certificate | x509.CertificateRevocationList) -> bool:
        return len(made.signature) == _P384_SIZE

    return [
        even(signatures, "sign", lambda made: len(made) == _P256_SIZE),
        even(x509.CertificateBuilder, "sign", of_ca),
        even(x509.CertificateRevocationListBuilder, "sign", of_ca),
        even(x509, "random_serial_number", lambda made: made.bit_length() > 152),
    ]


def _claim(
    scheduler: Scheduler,
    stack: ExitStack,
    latest: dict[int, object],
    claim: Callable[[Path], int],
    path: Path,
) -> int:
    """Lock a file until its descriptor is closed, or the simulated process dies.

    All simulated processes share the real descriptors. `latest` has the last claim of each number.
    """
    descriptor = claim(path)
    inode = os.fstat(descriptor).st_ino
    latest[descriptor] = this = object()

    def if_open(act: Callable[[int], None]) -> None:
        with suppress(OSError):
            # Otherwise its number was reused, perhaps for another process's lock of the same file.
            if latest[descriptor] is this and os.fstat(descriptor).st_ino == inode:
                act(descriptor)

    unlock = partial(if_open, lambda each: fcntl.flock(each, fcntl.LOCK_UN))
    current(scheduler).on_kill.append(lambda _power_cut: unlock())
    stack.callback(if_open, os.close)
    return descriptor
