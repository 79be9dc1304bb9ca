"""Searches the models and their mutants for attacks, and fails if a verdict is unexpected."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from models.cases import Case, all_cases

CONCURRENT_RUNS = 2
"""How many runs of each role the adversary may interleave. This is the search's bound."""

CASE_TIMEOUT = 300


def analyse(case: Case) -> dict[str, Any]:
    """Return Verifpal's result for each of the case's queries, by name."""
    with tempfile.TemporaryDirectory() as folder:
        model = Path(folder, "model.vp")
        model.write_text(case.text)
        command = ["verifpal", "verify", model, "--format=json", f"--sessions={CONCURRENT_RUNS}"]
        # On a terminal, Verifpal looks for updates on the internet. So its output goes to a pipe.
        done = subprocess.run(command, stdout=subprocess.PIPE, timeout=CASE_TIMEOUT, check=False)
    (report,) = json.loads(done.stdout)["models"]
    assert report["ok"], report["error"]
    return dict(zip(case.queries, report["analysis"]["queries"], strict=True))


def check(case: Case, *, trace: bool) -> bool:
    """Print the case's verdict, and return whether it is the expected verdict."""
    results = analyse(case)
    broken = [query for query, result in results.items() if result["resolved"]]
    verdict = f"breaks {', '.join(broken)}" if broken else "no attack found"
    if not all(each["resolved"] or each["envelope"]["exhausted"] for each in results.values()):
        verdict += " (search truncated)"
    is_expected = broken == case.breaks
    print(f"{'ok' if is_expected else 'WRONG':5} {case.title} -> {verdict}", flush=True)
    if trace:
        for query in broken:
            print(results[query]["summary"])
    return is_expected


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("only", nargs="?", default="", help="a part of the titles to run")
    parser.add_argument("--trace", action="store_true", help="print each attack's steps")
    options = parser.parse_args()
    cases = [case for case in all_cases() if options.only in case.title]
    if not cases:
        parser.error(f"no case has {options.only!r} in its title")
    unexpected = sum(not check(case, trace=options.trace) for case in cases)
    print(f"{len(cases)} cases, {unexpected} with an unexpected verdict")
    return int(unexpected > 0)


if __name__ == "__main__":
    sys.exit(main())
