"""What the tests of the Kombu transport share."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from kombu import Connection, Consumer, Queue
from support.waiting import TIMEOUT

Connect = Callable[..., Connection]
ACCEPT = ["json", "application/data", "text/plain"]


def drained(connection: Connection, *queues: Queue, count: int, **options: Any) -> list[Any]:
    """Receive and ack this many messages, and return their bodies."""
    found: list[Any] = []

    def take(body: Any, message: Any) -> None:
        found.append(body)
        message.ack()

    with Consumer(connection, list(queues), callbacks=[take], accept=ACCEPT, **options):
        while len(found) < count:
            connection.drain_events(timeout=TIMEOUT)
    return found


def wait_until(
    condition: Callable[[], object], explain: Callable[[], str] = str, pause: float = 0.01
) -> None:
    """Fail the test, with what `explain` returns, unless `condition` becomes true."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, explain()
        time.sleep(pause)
