"""``make faults``: random faults in a cluster, and whether every message came once and in order."""

from __future__ import annotations

import argparse
import json
import random
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path
from types import FrameType

from cluster.faults.kinds import KINDS
from cluster.faults.run import Result, run
from cluster.faults.stage import StageOptions
from support.machine import isolation


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="make faults ARGS=…",
        description="Kill, cut off, fill up and restart the parts of a cluster, and count the "
        "messages that were lost, delivered twice or out of order. The exit status is 0 if none.",
        epilog=f"kinds of faults: {', '.join(KINDS)}",
    )
    parser.add_argument("--faults", type=int, default=20, help="how many (%(default)s)")
    parser.add_argument("--seed", type=int, help="repeats a run's choices; printed by each run")
    parser.add_argument(
        "--minutes", type=float, default=90, help="no fault begins later than this (%(default)s)"
    )
    parser.add_argument(
        "--kinds", help="only these, with commas, each as often as it is named; default: all"
    )
    parser.add_argument(
        "--rabbitmq",
        type=Path,
        action="append",
        default=[],
        metavar="FOLDER",
        help="a RabbitMQ from conda-forge in place of the installed one; given several times, the "
        "nodes take them round-robin, and the oldest must be first",
    )
    usual = StageOptions()
    parser.add_argument(
        "--partitions",
        choices=("pause_minority", "ignore"),
        default=usual.partitions,
        help="RabbitMQ's cluster_partition_handling (%(default)s). With ignore, a node goes on "
        "when both others are killed",
    )
    parser.add_argument(
        "--pause",
        type=float,
        default=usual.pause,
        help="seconds between two messages of a sender (%(default)s)",
    )
    parser.add_argument(
        "--timeout",
        type=float,
        default=usual.timeout,
        help="seconds after which a node counts as stuck, or a message as missing (%(default)s)",
    )
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object")
    parser.add_argument("--logs", type=Path, help="a new directory for the logs, if it didn't hold")
    options = parser.parse_args()
    if options.kinds:
        options.kinds = options.kinds.split(",")
    else:
        options.kinds = [name for name, kind in KINDS.items() for _ in range(kind.share)]
    if unknown := set(options.kinds) - set(KINDS):
        parser.error(f"no kind {sorted(unknown)[0]!r}: choose from {', '.join(KINDS)}")
    if options.seed is None:
        options.seed = random.randrange(1_000_000)
    return options


class _Ending:
    """Ends the run when a signal asks for it: first after the present fault, then at once."""

    def __init__(self) -> None:
        self.asked = False
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, self._ask)

    def _ask(self, number: int, _: FrameType | None) -> None:
        if self.asked:
            signal.signal(number, signal.SIG_IGN)
            sys.exit(128 + number)
        self.asked = True
        _say("this fault is the last one; another signal ends the run at once")


def _say(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr, flush=True)


def _keep_logs(directory: Path, target: Path) -> None:
    """Copy what nodes and servers have written about themselves."""
    for pattern in ("*/log/*.log", "*/output", "stage/*.log"):
        for path in directory.glob(pattern):
            copy = target / path.relative_to(directory)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, copy)


def _show(result: Result) -> None:
    print(f"{'kind':30}{'faults':>8}{'longest pause':>16}{'nodes restarted':>18}")
    for name, kind in result.kinds.items():
        row = f"{kind.faults:8}{kind.longest_pause:14.1f} s{kind.nodes_restarted:18}"
        print(f"{name:30}{row}")
    print(
        f"{result.faults} faults in {result.seconds / 60:.0f} minutes, seed {result.seed}: "
        f"{result.confirmed:,} messages confirmed, {result.received:,} received, "
        f"{result.duplicates_dropped:,} duplicates dropped, {result.lost:,} lost, "
        f"{result.stuck:,} stuck until a change of leaders, "
        f"{result.shown_twice:,} delivered twice, {result.out_of_order:,} out of order"
    )


def main() -> None:
    """Run, and print what came of it."""
    options = _arguments()
    if any(KINDS[name].isolated for name in options.kinds):
        why = isolation.isolate("cluster.faults", [*sys.argv[1:], "--seed", str(options.seed)])
        if why:
            _say(f"without faults of networks and disks: {why}")
            options.kinds = [name for name in options.kinds if not KINDS[name].isolated]
    else:
        why = "not needed"
    if not options.kinds:
        sys.exit("none of these faults is possible here")
    ending = _Ending()
    _say(f"seed {options.seed}")
    where = None if why else isolation.DIRECTORY
    if where:
        tempfile.tempdir = str(where)
    # The kernel removes what is isolated, with the disks that are mounted there.
    with tempfile.TemporaryDirectory(prefix="faults-", ignore_cleanup_errors=not why) as name:
        directory, held = Path(name), False
        try:
            result = run(
                directory,
                seed=options.seed,
                faults=options.faults,
                seconds=options.minutes * 60,
                kinds=options.kinds,
                isolated=not why,
                ending=lambda: ending.asked,
                say=_say,
                options=StageOptions(
                    options.rabbitmq, options.partitions, options.pause, options.timeout
                ),
            )
            held = result.held
        finally:
            if options.logs is not None and not held:
                _keep_logs(directory, options.logs)
    if options.json:
        print(json.dumps(result.as_dict()))
    else:
        _show(result)
    if not held:
        sys.exit(1)


if __name__ == "__main__":
    main()
