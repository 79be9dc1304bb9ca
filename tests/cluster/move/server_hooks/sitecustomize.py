"""Tunes a server's process for the tests of moves; this folder goes on its PYTHONPATH.

Moves get a small window and short polls, so that a few hundred messages pass every step.

With `INTERRUPT_MOVE`, the server signals itself in the middle of a move. A test can't choose that
moment from outside: the server can move everything between two updates of its note. The value is
``SIGNAL FIRST DELAY LAST``: the signal comes DELAY seconds after this process has moved FIRST
messages, or when it has moved LAST, if that is sooner.

With `KILL_BEFORE`, the server kills itself when it calls that method of `ciphermq.cluster.move`.
"""

import asyncio
import os
import pkgutil
import signal
from importlib import import_module
from importlib.util import find_spec

WINDOW = int(os.environ["MOVE_WINDOW"])
NO_FAILOVER = (
    600.0  # as `support.rabbit.rabbitmq.disable_republishing`, whose module this one hides
)

CURRENT = {
    "cluster.move.to_cluster._WINDOW": WINDOW,
    "cluster.move.queue_reading._PREFETCH": WINDOW,
    "cluster.move.to_journal._POLL_INTERVAL": 0.05,
    "cluster.move.to_journal._SETTLE_TIME": 0.1,
    "cluster.engine.publishing.publisher._FAILOVER_TIMEOUT": NO_FAILOVER,
    "server.move_watch._POLL_INTERVAL": 0.05,
}
RELEASE_B1 = {
    "server.move.to_cluster._TOGETHER": WINDOW,
    "server.engine.rabbitmq.move.outgoing._PREFETCH": WINDOW,
    "server.engine.rabbitmq.publisher._SILENCE": NO_FAILOVER,
}


class InterruptingCounter:
    """Takes the place of the attribute `MoveProgress.moved`."""

    def __init__(self, name: str, first: str, delay: str, last: str) -> None:
        self.signal = signal.Signals[name]
        self.first, self.delay, self.last = int(first), float(delay), int(last)
        self.count = 0
        self.sent = False

    def __set__(self, progress: object, moved: int) -> None:
        before = self.count
        self.count += moved - vars(progress).get("moved", moved)
        vars(progress)["moved"] = moved
        if self.count >= self.last:
            self.send()
        elif before < self.first <= self.count:
            asyncio.get_running_loop().call_later(self.delay, self.send)

    def send(self) -> None:
        if not self.sent:
            self.sent = True
            signal.raise_signal(self.signal)


is_current = find_spec("ciphermq.cluster") is not None
for path, value in (CURRENT if is_current else RELEASE_B1).items():
    where, _, constant = path.rpartition(".")
    module = import_module(f"ciphermq.{where}")
    assert hasattr(module, constant), path
    setattr(module, constant, value)

if interruption := os.environ.get("INTERRUPT_MOVE"):
    module = import_module(f"ciphermq.{'cluster' if is_current else 'server'}.move.progress")
    module.MoveProgress.moved = InterruptingCounter(*interruption.split())

if fatal_method := os.environ.get("KILL_BEFORE"):
    owner, _, method = f"ciphermq.cluster.move.{fatal_method}".rpartition(".")
    setattr(pkgutil.resolve_name(owner), method, lambda *_: signal.raise_signal(signal.SIGKILL))
