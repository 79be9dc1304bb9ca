"""Runs one input, and decides whether its outcome is allowed.

Allowed are a value and a `CipherMQError`, within the target's caps on CPU time and memory.

Memory is capped in two ways. While fuzzing, the kernel refuses what is beyond the cap, which costs
nothing and stops one large allocation even if its pages are never touched. But code may catch the
`MemoryError`, so the corpus, replays and the quick test are also measured with `tracemalloc`.
"""

from __future__ import annotations

import contextlib
import resource
import signal
import traceback
import tracemalloc
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from ciphermq.errors import CipherMQError
from fuzz.target import Target, package

_PACKAGE = str(package())
_STATM = Path("/proc/self/statm")


class TooSlow(KeyboardInterrupt):
    """The input used up its CPU time. Its base class gets it past ``except Exception`` and out of
    an event loop."""


@dataclass(frozen=True)
class Finding:
    """An outcome that is not allowed. Findings with one `place` count as one."""

    place: str
    report: str


def check(target: Target, data: bytes) -> Finding | None:
    """Run `data` within the cap on CPU time."""
    previous = signal.signal(signal.SIGPROF, _interrupt)
    try:
        try:
            signal.setitimer(signal.ITIMER_PROF, target.max_cpu, target.max_cpu)
            target.run(data)
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
    except CipherMQError:
        pass
    except BaseException as error:  # a panic in Rust is no `Exception`
        if type(error) is KeyboardInterrupt:
            raise
        return Finding(_place(error), "".join(traceback.format_exception(error, limit=-40)))
    finally:
        signal.signal(signal.SIGPROF, previous)
    return None


def check_traced(target: Target, data: bytes) -> Finding | None:
    """Run `data` as `check` does, and measure what it allocates."""
    tracemalloc.start()
    try:
        finding = check(target, data)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    if finding is None and peak > target.max_memory:
        return Finding("memory", f"{len(data)} bytes allocated {peak}; at most {target.max_memory}")
    return finding


@contextlib.contextmanager
def no_refusal() -> Iterator[None]:
    """Make our own errors findings too, as on the way back of a round trip."""
    try:
        yield
    except CipherMQError as error:
        raise AssertionError(f"refused: {error!r}") from error


@contextlib.contextmanager
def memory_limit(size: int) -> Iterator[None]:
    """Let the whole process grow by at most `size` bytes. Does nothing outside Linux."""
    before = resource.getrlimit(resource.RLIMIT_DATA)
    try:
        used = int(_STATM.read_bytes().split()[5]) * resource.getpagesize()
    except FileNotFoundError:
        pass
    else:
        resource.setrlimit(resource.RLIMIT_DATA, (used + size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, before)


def _interrupt(*_: object) -> None:
    raise TooSlow


def _place(error: BaseException) -> str:
    """The error's class and the innermost line of the package, or else of the target."""
    frames = [
        (frame.f_code, line)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if frame.f_code.co_filename not in {__file__, contextlib.__file__}
    ]
    ours = [each for each in frames if each[0].co_filename.startswith(_PACKAGE)]
    if not frames:
        return type(error).__name__
    code, line = (ours or frames)[-1]
    place = f"{type(error).__name__}-{Path(code.co_filename).stem}-{code.co_name.strip('<>')}"
    # A loop is interrupted at any of its lines.
    return place if isinstance(error, TooSlow) else f"{place}-{line}"
