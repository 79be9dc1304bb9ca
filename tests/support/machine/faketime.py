"""Gives other processes another date with libfaketime, and leaves their monotonic clocks alone."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

_FOLDERS = ("lib/*", "lib*", "local/lib*")  # Debian, other distributions, a build from source
_PATTERNS = [f"{folder}/faketime/libfaketimeMT.so.1" for folder in _FOLDERS]
LIBRARY = next((str(path) for each in _PATTERNS for path in Path("/usr").glob(each)), "")

needs_faketime = pytest.mark.skipif(not LIBRARY, reason="needs libfaketime")


def faketime_variables(directory: Path) -> dict[str, str]:
    """Return the variables that load libfaketime. The caller adds one that sets the date.

    libfaketime moves the deadline of `time.sleep` even if it doesn't fake the monotonic clock. The
    call then raises `OSError`, for example while a worker waits for another worker's file lock. So
    this function builds a library in `directory` that takes that call away from libfaketime.
    """
    real_sleep = directory / "real_sleep.so"
    if not real_sleep.exists():
        source = Path(__file__).with_name("real_sleep.c")
        subprocess.run(["cc", "-fPIC", "-shared", source, "-o", real_sleep], check=True)
    return {
        "LD_PRELOAD": f"{real_sleep}:{LIBRARY}",
        "DONT_FAKE_MONOTONIC": "1",
        # With shifted times of files, Python takes all bytecode for outdated and replaces it. Every
        # other process of the suite would then compile it again too.
        "NO_FAKE_STAT": "1",
        "FAKETIME_DISABLE_SHM": "1",
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    }
