"""Describes the machine, without which a measurement means nothing."""

from __future__ import annotations

import os
import platform
import ssl
import statistics
import subprocess
import time
from importlib.metadata import version
from pathlib import Path
from typing import Any

from ciphermq import __version__

ROOT = Path(__file__).resolve().parents[2]
_JOURNAL_BY_KIND = {"xfs": True, "tmpfs": False}
"""The file systems that always or never have a journal. With ext4, `mkfs` decides."""


def describe(directory: Path) -> dict[str, Any]:
    """Processor, kernel, interpreter, libraries, and the disk under `directory`."""
    return {
        "cpu": _cpu(),
        "cores": len(os.sched_getaffinity(0)),
        "memory_gib": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30, 1),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "openssl": ssl.OPENSSL_VERSION,
        "versions": {name: version(name) for name in ("cryptography", "uvloop", "msgspec")},
        "ciphermq": __version__,
        "revision": _revision(),
        "filesystem": filesystem(directory),
        "filesystem_has_journal": has_journal(directory),
        "sync_ms": percentiles(sync_times(directory))["p50_ms"],
        "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
    }


def caption(about: dict[str, Any]) -> str:
    """Return the sentence that stands above a table. `about` is the result of `describe`."""
    revision = f" ({about['revision']})" if about["revision"] else ""
    disk = disk_text(about["filesystem"], about["filesystem_has_journal"])
    return (
        f"Measured with {about['ciphermq']}{revision} on {about['cores']} cores of {about['cpu']}, "
        f"Python {about['python']} and {disk}, where a sync takes {about['sync_ms']:.2f} ms."
    )


def disk_text(kind: str, journal: bool | None) -> str:
    """Describe a file system, such as "ext4 without a journal"."""
    if journal is None:
        return f"{kind} (journal unknown)"
    return f"{kind} {'with' if journal else 'without'} a journal"


def _cpu() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _revision() -> str | None:
    made = subprocess.run(
        ["git", "describe", "--always", "--dirty"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,  # a source archive has no history
    )
    return made.stdout.strip() or None


def filesystem(directory: Path) -> str:
    """The type of the longest mount point that `directory` is beneath."""
    directory = directory.resolve()
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    return max(
        ((point, kind) for _, point, kind, *_ in mounts if directory.is_relative_to(point)),
        key=lambda mount: len(mount[0]),
    )[1]


def has_journal(directory: Path) -> bool | None:
    """Return whether the file system of `directory` has a journal, or None if Linux doesn't say.

    With a journal, the sync of a growing file takes more writes and flushes of the device.
    """
    kind = filesystem(directory)
    if kind in _JOURNAL_BY_KIND:
        return _JOURNAL_BY_KIND[kind]
    number = directory.stat().st_dev
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve().name
    try:
        return Path(f"/sys/fs/ext4/{device}/journal_task").read_text().strip() != "<none>"
    except OSError:  # another file system, or a container that hides these files
        return None


def two_cores() -> list[int]:
    """Pin this process and its children to two cores, for which the goals are stated; return the
    cores."""
    cores = sorted(os.sched_getaffinity(0))[:2]
    os.sched_setaffinity(0, cores)
    return cores


def sync_times(directory: Path, *, size: int = 4096, rounds: int = 300) -> list[float]:
    """Seconds that a write of `size` bytes and its fdatasync take, in a preallocated file."""
    path = directory / "sync-probe"
    block = os.urandom(size)
    times = []
    with path.open("wb", buffering=0) as file:
        os.posix_fallocate(file.fileno(), 0, size * rounds)
        os.fsync(file.fileno())
        for _ in range(rounds):
            start = time.perf_counter()
            file.write(block)
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - start)
    path.unlink()
    return times


def sync_speed(directory: Path, *, size: int = 4 << 20, rounds: int = 64) -> float:
    """MB/s of a growing file that is synced after every `size` bytes: no journal can be faster."""
    path = directory / "speed-probe"
    block = os.urandom(size)
    with path.open("wb", buffering=0) as file:
        start = time.perf_counter()
        for _ in range(rounds):
            file.write(block)
            os.fdatasync(file.fileno())
        took = time.perf_counter() - start
    path.unlink()
    return round(size * rounds / took / 1e6)


def percentiles(seconds: list[float]) -> dict[str, float]:
    """Return p50, p99 and the maximum, in milliseconds."""
    ordered = sorted(seconds)
    return {
        "p50_ms": round(statistics.median(ordered) * 1000, 3),
        "p99_ms": round(ordered[int(len(ordered) * 0.99)] * 1000, 3),
        "most_ms": round(ordered[-1] * 1000, 3),
    }


def cpu_seconds(pid: int) -> float:
    """User and system time of a running process, all its threads."""
    # The id that clock_getcpuclockid(3) gives on Linux. /proc counts in hundredths of a second.
    return time.clock_gettime(~pid << 3 | 2)


def anonymous_mb(pid: int) -> float:
    """Memory that a process has for itself, without files and libraries (RssAnon), in MB."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("RssAnon:"):
            return round(int(line.split()[1]) * 1024 / 1e6, 1)
    return 0.0


def memory_mb(pid: int) -> dict[str, float]:
    """Current and peak resident memory of a process, in MB."""
    status = dict(
        line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines()
    )
    return {
        "rss_mb": round(int(status["VmRSS"].split()[0]) * 1024 / 1e6, 1),
        "rss_most_mb": round(int(status["VmHWM"].split()[0]) * 1024 / 1e6, 1),
    }


def size_of(directory: Path) -> int:
    """The bytes of all files below a directory."""
    return sum(path.stat().st_blocks * 512 for path in directory.rglob("*") if path.is_file())


def children_of(pid: int) -> list[int]:
    """Return the processes that the main thread of the process `pid` has started."""
    return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
