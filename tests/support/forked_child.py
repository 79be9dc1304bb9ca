"""A forked child that only keeps what it has inherited."""

from __future__ import annotations

import os
import signal
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def idle_child(fork: Callable[[], int] = os.fork) -> Iterator[None]:
    """Fork a child, wait until its fork hooks have run, and kill it after the block."""
    reader, writer = os.pipe()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # other tests have left threads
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
