"""Forks as uWSGI does by default: with the C library's `fork`, so that no fork hook runs."""

from __future__ import annotations

import ctypes
import os
import pickle
import select
import signal
import traceback
from collections.abc import Callable

import pytest

_HANG = 60
"""Seconds after which a child that has not answered counts as hung."""


def fork_without_hooks() -> int:
    # `PyDLL` keeps the interpreter's lock during the call, so the child's only thread has it.
    return ctypes.PyDLL(None).fork()


each_fork = pytest.mark.parametrize(
    "fork", [os.fork, fork_without_hooks], ids=["with-hooks", "without-hooks"]
)


def in_child(function: Callable[[], object], fork: Callable[[], int] = fork_without_hooks):
    """Call `function` in a forked child, and return its result. Fail if it raises or hangs."""
    read, write = os.pipe()
    if (child := fork()) == 0:
        try:
            try:
                outcome = True, function()
            except BaseException:  # noqa: BLE001 - reported by the parent
                outcome = False, traceback.format_exc()
            with os.fdopen(write, "wb") as pipe:
                pickle.dump(outcome, pipe)
        finally:
            os._exit(0)
    os.close(write)
    try:
        with os.fdopen(read, "rb") as pipe:
            assert select.select([pipe], [], [], _HANG)[0], "the child hangs"
            has_returned, result = pickle.load(pipe)
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
    assert has_returned, result
    return result
