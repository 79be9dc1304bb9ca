"""Everything that is replaced in the product during a simulation, and restored afterwards.

The product has no code for this: names in its modules are bound to other objects. Keys,
encapsulations and signatures keep the system's randomness; signatures are only made again until
they have the usual length, because lengths decide where segments and packets end.
"""

from __future__ import annotations

import fcntl
import importlib
import inspect
import os
import pkgutil
import queue
import random
import secrets
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

from cryptography import x509

from ciphermq._common import disk, system, threads
from ciphermq.client import client, context
from ciphermq.client.connection import broker_connection, reconnect
from ciphermq.crypto.keystore import signatures
from ciphermq.server import backpressure, key_changes, reply_queues, session
from ciphermq.transport import dialler, listener, tls
from simulation.runtime.network import Network
from simulation.runtime.ordering import OrderedSet, OrderedWeakSet
from simulation.runtime.process import current
from simulation.runtime.scheduler import SECOND, Scheduler
from simulation.runtime.threads import (
    SimulatedFuture,
    SimulatedPool,
    SimulatedQueue,
    sleep,
    threading_module,
)

_PACKAGES: Final = ("_common", "protocol", "crypto", "transport", "client", "server")
_NOT_SIMULATED: Final = (".pkcs11", ".postgres", ".sync")
_WITH_IDS: Final = ("ciphermq.protocol.", "ciphermq.client.receiving.", "ciphermq.client.replies")
"""The modules that take only ids and names from `secrets`."""
_WITH_SETS: Final = (
    *(backpressure, broker_connection, context, key_changes, reconnect, reply_queues, session),
)
"""The modules that act on the members of a set one after another."""
_P256_SIZE: Final = 70
_P384_SIZE: Final = 103
"""The most frequent lengths of the signatures of clients and of the CA."""
_NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME: it would compare dates with the real clock."""


@contextmanager
def substituted(scheduler: Scheduler, network: Network) -> Iterator[None]:
    """Let the product run on the simulation's time, threads, network and random choices."""
    with ExitStack() as stack:

        def replace(owner: object, name: str, new: object, *, create: bool = False) -> None:
            stack.enter_context(patch.object(owner, name, new, create=create))

        clocks = _time_module(scheduler)
        anywhere: dict[int, object] = {
            id(time): clocks,
            id(random): _random_module(scheduler),
            id(threading): threading_module(scheduler),
            id(queue.SimpleQueue): partial(SimulatedQueue, scheduler),
            id(Future): partial(SimulatedFuture, scheduler),
            id(ThreadPoolExecutor): partial(SimulatedPool, scheduler),
            id(threads.Threads): partial(SimulatedPool, scheduler),
        }
        for module in _modules():
            for name, value in list(vars(module).items()):
                if id(value) in anywhere:
                    replace(module, name, anywhere[id(value)])
                elif value is secrets and module.__name__.startswith(_WITH_IDS):
                    replace(module, name, _secrets_module(scheduler))
        for function in _with_clock_defaults():
            _replace_defaults(stack, function, clocks)
        for module in _WITH_SETS:
            replace(module, "set", OrderedSet, create=True)
        replace(client, "WeakSet", OrderedWeakSet)
        replace(threads, "_shared", SimulatedPool(scheduler))

        replace(listener, "_listen", network.listen)
        replace(dialler, "_connect_any", network.connect)
        replace(dialler, "keep_alive", lambda _connection: None)  # no loop is ever blocked
        replace(tls, "_context", partial(_without_dates, tls._context))

        replace(disk, "claim", partial(_claim, scheduler, stack, disk.claim))
        replace(system, "sync", lambda _descriptor: None)  # real files lose nothing here

        replace(signatures, "sign", _until(signatures.sign, lambda made: len(made) == _P256_SIZE))
        for builder in (x509.CertificateBuilder, x509.CertificateRevocationListBuilder):
            replace(
                builder,
                "sign",
                _until(builder.sign, lambda made: len(made.signature) == _P384_SIZE),
            )
        serial = _until(x509.random_serial_number, lambda made: made.bit_length() > 152)
        replace(x509, "random_serial_number", serial)
        yield


@cache
def _modules() -> list[ModuleType]:
    found = []
    for name in _PACKAGES:
        package = importlib.import_module(f"ciphermq.{name}")
        for each in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not any(part in each.name for part in _NOT_SIMULATED):
                found.append(importlib.import_module(each.name))
    return found


def _is_clock(value: object) -> bool:
    return value is time.time or value is time.monotonic


@cache
def _with_clock_defaults() -> list[FunctionType]:
    """The functions that have a real clock as the default of an argument."""
    found: dict[FunctionType, None] = {}
    for module in _modules():
        for value in vars(module).values():
            for each in vars(value).values() if inspect.isclass(value) else (value,):
                if isinstance(each, FunctionType) and each.__module__ == module.__name__:
                    defaults = (*(each.__defaults__ or ()), *(each.__kwdefaults__ or {}).values())
                    if any(map(_is_clock, defaults)):
                        found[each] = None
    return list(found)


def _replace_defaults(stack: ExitStack, function: FunctionType, clocks: SimpleNamespace) -> None:
    def simulated(value: Any) -> Any:
        return getattr(clocks, value.__name__) if _is_clock(value) else value

    positional, named = function.__defaults__, function.__kwdefaults__
    stack.callback(setattr, function, "__defaults__", positional)
    stack.callback(setattr, function, "__kwdefaults__", named)
    function.__defaults__ = tuple(map(simulated, positional or ()))
    function.__kwdefaults__ = {name: simulated(value) for name, value in (named or {}).items()}


def _time_module(scheduler: Scheduler) -> SimpleNamespace:
    return SimpleNamespace(
        time=lambda: current(scheduler).time_ns() / SECOND,
        time_ns=lambda: current(scheduler).time_ns(),
        monotonic=lambda: current(scheduler).monotonic_ns() / SECOND,
        monotonic_ns=lambda: current(scheduler).monotonic_ns(),
        clock_gettime_ns=lambda _clock: current(scheduler).monotonic_ns(),
        sleep=partial(sleep, scheduler),
    )


def _random_module(scheduler: Scheduler) -> SimpleNamespace:
    jitter = scheduler.random("jitter")
    return SimpleNamespace(Random=lambda: jitter, shuffle=jitter.shuffle)


def _secrets_module(scheduler: Scheduler) -> SimpleNamespace:
    ids = scheduler.random("ids")
    return SimpleNamespace(
        randbits=ids.getrandbits, token_hex=lambda size: ids.randbytes(size).hex()
    )


def _until(make: Callable[..., Any], fits: Callable[[Any], bool]) -> Callable[..., Any]:
    def repeat(*arguments: Any, **options: Any) -> Any:
        while not fits(made := make(*arguments, **options)):
            pass
        return made

    return repeat


def _without_dates(make: Callable[..., ssl.SSLContext], *arguments: Any) -> ssl.SSLContext:
    made = make(*arguments)
    made.verify_flags |= _NO_CHECK_TIME
    return made


def _claim(scheduler: Scheduler, stack: ExitStack, claim: Callable[[Path], int], path: Path) -> int:
    """Lock a file until its descriptor is closed, or the simulated process dies."""
    descriptor = claim(path)
    inode = os.fstat(descriptor).st_ino

    def if_open(act: Callable[[int], None]) -> None:
        with suppress(OSError):
            if os.fstat(descriptor).st_ino == inode:  # otherwise its number was reused
                act(descriptor)

    unlock = partial(if_open, lambda each: fcntl.flock(each, fcntl.LOCK_UN))
    current(scheduler).on_kill.append(lambda _power_cut: unlock())
    stack.callback(if_open, os.close)
    return descriptor
