"""Lets a test start the simulation's command.

It gets a process of its own, because it replaces the product's clocks and threads, which threads
that earlier tests have left would notice.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

_SILENCE_TIMEOUT: Final = 580.0
"""Seconds without a line of output after which a test fails. Each seed prints a line."""


@contextmanager
def started(
    *arguments: str, hash_seed: int = 1, first: str = ""
) -> Iterator[subprocess.Popen[str]]:
    """The running command, in a process group of its own. It runs the code `first` before."""
    main = "import runpy; runpy.run_module('simulation', run_name='__main__')"
    with subprocess.Popen(
        [sys.executable, "-c", f"{first}\n{main}", *arguments],
        env={
            **os.environ,
            "PYTHONPATH": os.pathsep.join([str(Path(__file__).parents[1]), *sys.path]),
            "PYTHONHASHSEED": str(hash_seed),
        },
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as process:
        try:
            yield process
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGTERM)


def _lines(process: subprocess.Popen[str]) -> Iterator[str]:
    """Yield the output, and restart the test's timeout at each line.

    The seeds need only CPU time, so a busy machine would exceed any limit on their total.
    """
    assert process.stdout is not None
    for line in process.stdout:
        remaining, _ = signal.getitimer(signal.ITIMER_REAL)  # the timer of pytest-timeout
        if remaining:
            signal.setitimer(signal.ITIMER_REAL, _SILENCE_TIMEOUT)
            faulthandler.cancel_dump_traceback_later()  # pytest's second limit on the total
        yield line


def simulate(*arguments: str, status: int = 0, hash_seed: int = 1, first: str = "") -> list[str]:
    """The lines that the command prints. It must end with `status`, and nothing on stderr."""
    with (
        ThreadPoolExecutor(1) as reader,
        started(*arguments, hash_seed=hash_seed, first=first) as process,
    ):
        assert process.stderr is not None
        stderr = reader.submit(process.stderr.read)
        output = "".join(_lines(process))
        errors = stderr.result()
        process.wait()
    failures = output[output.find("FAILED") - 20 :] if "FAILED" in output else output
    assert (process.returncode, errors) == (status, ""), f"{errors}{failures[:8000]}"
    return output.splitlines()


def unbroken(promises: set[str], *arguments: str, first: str) -> set[str]:
    """Those of `promises` that no seed breaks. It stops as soon as all are broken."""
    with started(*arguments, "--jobs", "1", first=first) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        for line in _lines(process):
            promise = line.strip().partition(":")[0]
            if promise in ("only_documented_errors_are_raised", "the_run_ends"):
                process.terminate()
                raise AssertionError(line + process.stdout.read())
            if not (promises := promises - {promise}):
                process.terminate()
                break
        errors = process.stderr.read()
    assert not errors, errors
    return promises


def digests(lines: list[str]) -> dict[int, str]:
    """The hash of each seed's events."""
    return {int(line.split()[1]): line.split()[-1] for line in lines if line.startswith("seed ")}
