"""Measures each test's CPU time, with its children and servers: ``--costs FILE``, on Linux.

The file gets a line for each test: the CPU seconds of its set-up, those of the rest, its seconds by
the clock, and its id. The set-up has a column of its own, because a worker's first test of a kind
also starts what the later ones share. The RabbitMQ nodes serve all workers, so they aren't counted.

A cost never fails a test. It only shows which tests to make cheaper, and which marks they need.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest


def cpu_seconds() -> float:
    """Return the CPU time of this process and of its running and ended descendants."""
    children: dict[int, list[int]] = defaultdict(list)
    ticks: dict[int, int] = {}
    for pid in (int(entry.name) for entry in os.scandir("/proc") if entry.name.isdigit()):
        with suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            children[int(fields[1])].append(pid)
            ticks[pid] = sum(map(int, fields[11:15]))  # its own, and its ended children's
    running = [pid for pid in children[os.getpid()] if not _supervises_rabbitmq(pid)]
    for pid in running:
        running.extend(children[pid])
    ended = os.times()
    of_running = sum(ticks[pid] for pid in running) / os.sysconf("SC_CLK_TCK")
    return time.process_time() + ended.children_user + ended.children_system + of_running


def _supervises_rabbitmq(pid: int) -> bool:
    with suppress(OSError):
        return b"rabbitmq_supervisor" in Path(f"/proc/{pid}/cmdline").read_bytes()
    return False


class Costs:
    """The plugin. Each worker appends its own lines to the file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._after_last_test = 0.0
        self._after_setup = 0.0

    def pytest_collection_finish(self) -> None:
        self._after_last_test = cpu_seconds()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_call(self) -> None:
        self._after_setup = cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        start = time.monotonic()
        before = self._after_setup = self._after_last_test
        result = yield
        self._after_last_test = cpu_seconds()
        setup, rest = self._after_setup - before, self._after_last_test - self._after_setup
        with self._path.open("a", encoding="utf-8") as file:
            file.write(f"{setup:.3f}\t{rest:.3f}\t{time.monotonic() - start:.3f}\t{item.nodeid}\n")
        return result
