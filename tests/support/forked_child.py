"""A forked child that only keeps what it has inherited."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from support.hookless_fork import fork_with_hooks


@contextmanager
def idle_child(fork: Callable[[], int] = fork_with_hooks) -> Iterator[None]:
    """Fork a child, wait until its fork hooks have run, and kill it after the block."""
    reader, writer = os.pipe()
    child = fork()
    if not child:
        try:
            os.close(writer)
            signal.pause()
        finally:
            os._exit(0)
    try:
        os.close(writer)
        os.read(reader, 1)
        yield
    finally:
        os.close(reader)
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
