"""Put back faults of the past, one at a time, and count the seeds until each is found."""

from __future__ import annotations

import argparse
import runpy
import sys

from simulation.history.edits import PastFault, past_faults
from simulation.history.search import find


def main() -> int:
    """Return 1 if a fault was not found."""
    known = past_faults()
    parser = argparse.ArgumentParser(prog="python -m simulation.history", description=__doc__)
    add = parser.add_argument
    add("faults", nargs="*", metavar="FAULT", help="names in faults.toml; by default all")
    add("--most", type=int, default=300, metavar="N", help="seeds for each fault, from 0 (300)")
    add("--jobs", type=int, default=1, metavar="N", help="seeds at the same time (1)")
    add("--with", dest="forced", default="", metavar="FEATURE[,…]", help="in every seed")
    add("--replay", nargs=argparse.REMAINDER, help="SEED and options of `make simulate`")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.faults if name not in known]:
        parser.error(f"there is no fault {unknown[0]}, only {', '.join(known)}")
    if min(arguments.most, arguments.jobs) < 1:
        parser.error("--most and --jobs must be at least 1")
    faults = [known[name] for name in arguments.faults or known]
    if arguments.replay is None:
        from simulation.features import available  # a faulty process imports this module, too

        forced = arguments.forced.replace(",", " ").split()
        if unknown := [name for name in forced if name not in available()]:
            parser.error(f"there is no feature {unknown[0]}, only {', '.join(available())}")
        return _table(faults, range(arguments.most), arguments.jobs, forced)
    if len(faults) != 1:
        parser.error("--replay needs one fault")
    faults[0].put_back()
    sys.argv[1:] = ["--replay", *arguments.replay]
    runpy.run_module("simulation", run_name="__main__", alter_sys=True)
    return 0


def _table(faults: list[PastFault], seeds: range, jobs: int, forced: list[str]) -> int:
    width = max(len(fault.name) for fault in faults)
    print(f"{'fault':{width}}  commit    seeds  broken promise", flush=True)
    missed = 0
    for fault in faults:
        row = f"{fault.name:{width}}  {fault.commit}"
        if (found := find(fault, seeds, jobs, forced)) is None:
            missed += 1
            print(f"{row}  {f'>{len(seeds)}':>5}  not found", flush=True)
        else:
            print(f"{row}  {found.seed + 1:5}  {found.promise}")
            # Shows whether the failure is this fault's, or that of an edit that no longer fits.
            print(f"    seed {found.seed}: {found.how.strip().splitlines()[-1]}", flush=True)
    print(f"{len(faults) - missed} of {len(faults)} faults found")
    return int(bool(missed))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
