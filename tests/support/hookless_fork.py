"""Forks a child in which none of CipherMQ's fork hooks has run, as uWSGI does by default.

The C library's bare `fork` would be closer to uWSGI. But the interpreter's own lock can then stay
stuck in the child if any thread was busy, and pytest's process has many threads. The tests of real
web servers cover the bare fork.
"""

from __future__ import annotations

import faulthandler
import gc
import os
import pickle
import random
import select
import signal
import traceback
import warnings
from collections.abc import Callable

import pytest

from ciphermq._common.process.process_mark import ProcessMark

_HANG = 60
"""Seconds after which a child that has not answered counts as hung."""


def _find_hook_lists() -> list[list[object]]:
    """Return the interpreter's three lists of fork hooks, for which Python has no API."""

    def marker() -> None:
        pass

    os.register_at_fork(before=marker, after_in_parent=marker, after_in_child=marker)
    was_frozen = gc.get_freeze_count()
    gc.unfreeze()  # the search skips frozen objects
    found = [each for each in gc.get_referrers(marker) if type(each) is list]
    if was_frozen:
        gc.freeze()
    assert len(found) == 3
    return found


_HOOK_LISTS = _find_hook_lists()


def fork_with_hooks() -> int:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python warns of other threads
        return os.fork()


def fork_without_hooks() -> int:
    saved = [list(hooks) for hooks in _HOOK_LISTS]
    for hooks in _HOOK_LISTS:
        hooks[:] = [each for each in hooks if not _is_skipped(each)]
    try:
        return fork_with_hooks()
    finally:
        for hooks, former in zip(_HOOK_LISTS, saved, strict=True):
            hooks[:] = former


def _is_skipped(hook: object) -> bool:
    """Return whether this is a hook of ours, or the one that seeds the module `random` anew."""
    return hook == random.seed or (getattr(hook, "__module__", None) or "").startswith("ciphermq")


def fork_like_a_snapshot() -> int:
    """Fork a child that can't tell itself from its parent, like a machine that was resumed."""
    child = fork_without_hooks()
    if child == 0:
        ProcessMark.is_inherited = lambda _: False
    return child


each_fork = pytest.mark.parametrize(
    "fork", [fork_with_hooks, fork_without_hooks], ids=["with-hooks", "without-hooks"]
)


def in_child(function: Callable[[], object], fork: Callable[[], int] = fork_without_hooks):
    """Call `function` in a forked child, and return its result. Fail if it raises or hangs."""
    read, write = os.pipe()
    if (child := fork()) == 0:
        try:
            # A deadlock after a fork can rarely be reproduced, so the failure must show its place.
            faulthandler.register(signal.SIGPROF, write)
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
            if not select.select([pipe], [], [], _HANG)[0]:
                raise AssertionError(f"the child hangs\n{_stacks_of(child, read)}")
            has_returned, result = pickle.load(pipe)
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
    assert has_returned, result
    return result


def _stacks_of(child: int, pipe: int) -> str:
    """Ask a hung child for its threads' stacks, and read them until the child falls silent."""
    os.kill(child, signal.SIGPROF)
    stacks = b""
    while select.select([pipe], [], [], 1)[0] and (more := os.read(pipe, 65536)):
        stacks += more
    return stacks.decode(errors="replace")
