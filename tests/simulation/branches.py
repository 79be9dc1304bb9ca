"""Report the branches of the client and the server that no seed reaches."""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections import Counter, defaultdict
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, Final

from coverage import Coverage

_PACKAGE: Final = Path(__file__).resolve().parents[2] / "src" / "ciphermq"
_MEASURED: Final = ("client", "server")
_LEFT_OUT: Final = {
    "PostgreSQL": ("server/catalog/postgres*",),
    "HTTP and metrics": (
        "server/monitoring/web.py",
        "server/page/*",
        "server/monitoring/metrics.py",
    ),
    "settings files and start-up": (
        *("server/settings/*", "server/assembly.py", "server/catalog/configured.py"),
        *("server/monitoring/logs.py", "server/open_files.py", "identity/lookup.py"),
    ),
    "tokens": ("identity/tokens.py",),
    "the synchronous client": ("client/sync/*",),
    "seams of extensions": (
        *("client/v1_peers.py", "identity/v1_reader.py", "client/tracing.py"),
        *("server/cluster_*", "server/move_watch.py", "server/storage/move_note.py"),
        *("server/engine/arrivals.py", "server/engine/embedded/intake.py"),
        *("server/engine/embedded/extension_check.py", "server/catalog/cached_keys.py"),
    ),
    "what only commands call": (
        *("identity/enrol.py", "identity/bundle.py", "identity/view.py"),
        *("identity/pem_files.py", "server/catalog/copying.py"),
        *("server/journal/backup.py", "server/journal/repair.py", "server/journal/tools.py"),
        *("server/storage/acceptance.py", "server/storage/inspection.py"),
    ),
}
"""Whole modules that the simulation leaves out by design. All other modules count in full, also
where some of their branches serve these purposes."""

Report = dict[str, Any]
"""What coverage.py's JSON report says of a file or a function."""


def main() -> int:
    """Return 1 if a seed has failed."""
    parser = argparse.ArgumentParser(prog="python -m simulation.branches", description=__doc__)
    add = parser.add_argument
    add("--most", type=int, default=300, metavar="N", help="how many seeds, from 0 (300)")
    add("--functions", action="store_true", help="name the functions and their unreached lines")
    arguments = parser.parse_args()
    modules, failed = _measure(range(arguments.most))
    _print(modules, functions=arguments.functions)
    print(f"{arguments.most} seeds, {len(failed)} failed", *failed)
    return int(bool(failed))


def _measure(seeds: range) -> tuple[dict[str, Report], list[int]]:
    """The report of each module, and the seeds that failed."""
    coverage = Coverage(
        data_file=None,
        config_file=False,
        branch=True,
        concurrency=["greenlet"],
        source=[str(_PACKAGE / each) for each in _MEASURED],
    )
    with coverage.collect():
        # Only now, so that what runs at import counts as reached.
        from simulation.plan import plan_of
        from simulation.run import run

        failed = [seed for seed in seeds if run(plan_of(seed)).violations]
    with tempfile.NamedTemporaryFile() as file:
        coverage.json_report(outfile=file.name)
        files = json.load(file)["files"]
    return {str(Path(name).resolve().relative_to(_PACKAGE)): files[name] for name in files}, failed


def _reason(module: str) -> str | None:
    """Why a module is left out, if it is."""
    for reason, patterns in _LEFT_OUT.items():
        if any(fnmatch(module, pattern) for pattern in patterns):
            return reason
    return None


def _counts(report: Report) -> Counter[str]:
    names = ("missing_branches", "num_branches", "missing_lines", "num_statements")
    return Counter({name: report["summary"][name] for name in names})


def _row(name: str, counts: Counter[str]) -> None:
    print(
        f"{counts['missing_branches']:5} of {counts['num_branches']:<5}"
        f"{counts['missing_lines']:6} of {counts['num_statements']:<6} {name}"
    )


def _print(modules: dict[str, Report], *, functions: bool) -> None:
    packages: defaultdict[str, Counter[str]] = defaultdict(Counter)
    left_out: defaultdict[str, Counter[str]] = defaultdict(Counter)
    print("Not reached:\n      branches    statements")
    for module, report in sorted(modules.items()):
        counts = _counts(report)
        if (reason := _reason(module)) is not None:
            left_out[reason] += counts
            continue
        packages["/".join(Path(module).parts[:-1][:2])] += counts
        if counts["missing_branches"] or counts["missing_lines"]:
            _row(module, counts)
            if functions:
                _print_functions(report)
    for title, rows in (("By package", packages), ("Left out by design", left_out)):
        print(f"\n{title}:")
        for name, counts in sorted(rows.items()):
            _row(name, counts)
        _row("in all", sum(rows.values(), Counter()))


def _print_functions(module: Report) -> None:
    for name, report in module["functions"].items():
        lines = report["missing_lines"]
        # A negative line is the function's end.
        jumps = [
            f"{start}->{end if end > 0 else 'exit'}"
            for start, end in report["missing_branches"]
            if start not in lines and end not in lines
        ]
        if name and (lines or jumps):
            unreached = [*map(str, lines), *jumps] if report["executed_lines"] else ["never called"]
            print(f"{'':32}{name}: {' '.join(unreached)}")


if __name__ == "__main__":
    sys.exit(main())
