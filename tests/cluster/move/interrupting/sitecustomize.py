"""Makes a server signal itself in the middle of a move; this folder goes on its PYTHONPATH.

A test can't choose that moment from outside: the server writes its progress twice a second, and can
move everything in between. `INTERRUPT_MOVE` is ``SIGNAL FIRST DELAY LAST``: the signal comes DELAY
seconds after this process has moved FIRST messages, or when it has moved LAST, if that is sooner.
"""

import asyncio
import os
import signal

from ciphermq.cluster.engine import publisher
from ciphermq.cluster.move.progress import MoveProgress


class InterruptingCounter:
    """Takes the place of the attribute `MoveProgress.moved`."""

    def __init__(self, name: str, first: str, delay: str, last: str) -> None:
        self.signal = signal.Signals[name]
        self.first, self.delay, self.last = int(first), float(delay), int(last)
        self.count = 0
        self.sent = False

    def __set__(self, progress: MoveProgress, moved: int) -> None:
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


MoveProgress.moved = InterruptingCounter(*os.environ["INTERRUPT_MOVE"].split())

# This module takes the place of the one that `support.rabbitmq.disable_republishing` puts on the
# PYTHONPATH.
publisher._FAILOVER_TIMEOUT = float(
    os.environ.get("PUBLISHER_SILENCE", publisher._FAILOVER_TIMEOUT)
)
