"""Fuzz our parsers, or replay an input. The exit status is 1 if anything was found."""

from __future__ import annotations

import argparse
import hashlib
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO

from fuzz.results import Results
from fuzz.target import is_available, load, names

ROOT = Path(__file__).resolve().parents[2]
_MAX_CRASHES = 20
"""A target whose process dies so often needs a fix before more fuzzing."""


def start(module: str, name: str, folder: Path, *arguments: object, log: IO[bytes] | None) -> int:
    """Run a module of this package in the target's environment; return its exit status."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "PYTHONHASHSEED": "0"}
    environment |= load(name).environment(folder)
    command = [sys.executable, "-m", f"fuzz.{module}", name, *map(str, arguments)]
    return subprocess.call(command, env=environment, stdout=log, stderr=log)


def fuzz(name: str, results: Results, seconds: float) -> bool:
    """Fuzz one target, in a new process after each crash. Return whether the run was complete."""
    folder, crash = results.folder, results.folder / "crash"
    results.begin()
    with results.log.open("ab") as log:
        for _ in range(_MAX_CRASHES):
            crash.unlink(missing_ok=True)
            if start("worker", name, folder, folder, seconds, log=log) == 0:
                return start("replay", name, folder, folder, log=log) == 0
            if not crash.exists():
                break
            data, report = crash.read_bytes(), results.log.read_text(errors="replace")[-20_000:]
            place = ["process died", *re.findall(r"SUMMARY: (.*)", report)][-1]
            results.add_finding(re.sub(r"\S*/", "", place), data, report)
            # The next process would die of it at its start.
            (results.corpus / hashlib.sha1(data).hexdigest()).unlink(missing_ok=True)
    return False


def summary(name: str, results: Results, complete: bool) -> str:
    figures, found = results.figures(), results.found()
    coverage = f"{figures['reached']:,} of {figures['lines']:,}"
    minutes, runs = figures["seconds"] / 60, figures["runs"]
    lines = [
        f"{name:<16}{minutes:>12.1f}{runs:>12,}{coverage:>18}{len(found):>10}",
        *(f"    {os.path.relpath(path)}" for path in found),
    ]
    if not complete:
        lines.append(f"    The run is incomplete: see {os.path.relpath(results.log)}")
    return "\n".join(lines)


def main() -> int:
    available = list(filter(is_available, names()))
    parser = argparse.ArgumentParser("make fuzz ARGS=", description=__doc__)
    parser.add_argument("targets", nargs="*", help=f"default: all, {', '.join(available)}")
    parser.add_argument("--minutes", type=float, default=10, help="CPU time for each target")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="targets at a time")
    parser.add_argument("--folder", type=Path, default=ROOT / ".fuzz", help="corpora and findings")
    parser.add_argument("--replay", type=Path, metavar="FILE", help="run one input of one target")
    options = parser.parse_args()
    if unknown := sorted(set(options.targets) - set(available)):
        parser.error(f"no target is named {unknown[0]}; there are {', '.join(available)}")
    if not (options.minutes > 0 and options.jobs > 0):
        parser.error("--minutes and --jobs must be greater than 0")
    folder = options.folder.resolve()
    if options.replay is not None:
        named = options.targets or [p.name for p in options.replay.parents if p.name in available]
        if not options.replay.is_file():
            parser.error(f"there is no file {options.replay}")
        if len(named) != 1:
            parser.error("--replay needs one target, unless the file's path names it")
        own = Results(folder / named[0]).folder
        return int(start("replay", named[0], own, options.replay, log=None) != 0)

    def run(name: str) -> bool:
        results = Results(folder / name)
        complete = fuzz(name, results, 60 * options.minutes)
        print(summary(name, results, complete), flush=True)
        return complete and not results.found()

    chosen = list(dict.fromkeys(options.targets or available))
    for name in chosen:
        load(name)  # threads that import at once can deadlock
    print(f"{'target':<16}{'CPU minutes':>12}{'runs':>12}{'lines reached':>18}{'findings':>10}")
    sys.stdout.flush()
    with ThreadPoolExecutor(options.jobs) as pool:
        return int(not all(list(pool.map(run, chosen))))


if __name__ == "__main__":
    sys.exit(main())
