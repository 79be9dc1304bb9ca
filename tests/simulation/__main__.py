"""Simulate the queue under faults, for many seeds; or replay one of them."""

from __future__ import annotations

import itertools
import math
import os
import secrets
import signal
import sys
import textwrap
import time
from argparse import Namespace
from collections.abc import Iterator, Sequence
from typing import Final

from simulation.arguments import parse
from simulation.checkers import Violation
from simulation.plan import Plan, plan_of
from simulation.run import run, uses_openssl
from simulation.runtime.scratch import scratch_directory
from simulation.shrink import shrink
from simulation.summary import SeedSummary
from simulation.timeline import TimelinePrinter
from simulation.workers import STOP_SIGNALS, worker_pool

_INTERRUPTED: Final = 130


def main() -> int:
    """Return 1 if a promise was broken, and 130 if the work was interrupted before its end."""
    arguments = parse()
    for number in STOP_SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:  # as by nohup
            signal.signal(number, _interrupt)
    try:
        return _search(arguments) if arguments.replay is None else _replay(arguments)
    except KeyboardInterrupt:
        return _INTERRUPTED
    except BrokenPipeError:
        # Python would report the same error again when it flushes at its exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return _INTERRUPTED


def _interrupt(*_: object) -> None:
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)  # a second Ctrl-C must not stop the cleaning up
    raise KeyboardInterrupt


def _search(arguments: Namespace) -> int:
    ranges = arguments.seeds or [(secrets.randbelow(10**9), None)]
    summary, status = SeedSummary(), 0
    try:
        with worker_pool(arguments.jobs, arguments.timeout) as pool:
            seeds = _seeds(ranges, 60 * (arguments.minutes or math.inf))
            for report in pool.reports(plan_of(seed, arguments.forced) for seed in seeds):
                summary.add(report)
                _verdict(report.plan.seed, report.digest, report.violations, _forcing(arguments))
                if report.violations and arguments.first_failure:
                    break
    except KeyboardInterrupt:
        status = 0 if any(last is None for _, last in ranges) else _INTERRUPTED
    print(*summary.lines(), sep="\n", flush=True)
    return 1 if summary.failed else status


def _seeds(ranges: list[tuple[int, int | None]], seconds: float) -> Iterator[int]:
    deadline = time.monotonic() + seconds
    for first, last in ranges:
        for seed in itertools.count(first) if last is None else range(first, last + 1):
            yield seed
            if time.monotonic() >= deadline:
                return


def _replay(arguments: Namespace) -> int:
    plan, reduction = plan_of(arguments.replay, arguments.forced), arguments.reduction
    if arguments.shrink:
        with worker_pool(arguments.jobs, arguments.timeout) as pool:
            for smaller in shrink(pool, plan, reduction, arguments.shrink):
                reduction = smaller
                print("still fails with", *reduction.options(), flush=True)
    plan = reduction.of(plan)
    _describe(plan.adjusted())
    # The run is in this process, for a debugger, and its paths are as long as in a worker.
    with scratch_directory():
        result = run(plan, TimelinePrinter(everything=arguments.frames).show)
    options = [*_forcing(arguments), *reduction.options()]
    _verdict(arguments.replay, result.timeline.digest(), result.violations, options)
    return int(bool(result.violations))


def _forcing(arguments: Namespace) -> list[str]:
    return [f"--with {','.join(arguments.forced)}"] if arguments.forced else []


def _describe(plan: Plan) -> None:
    tls = "OpenSSL" if uses_openssl(plan.seed) else "the stand-in for TLS"
    print(f"{'a hostile' if plan.hostile else 'an honest'} broker, {tls}, {plan.settings}")
    print(f"workload: about {plan.messages} messages in {plan.seconds:g} s")
    print("actors:", ", ".join(plan.actors) or "only those of the features")
    print("features:", ", ".join(plan.features) or "none")
    print("faults:", ", ".join(f"{each.number} {each.kind}" for each in plan.faults) or "none")


def _verdict(seed: int, digest: str, violations: list[Violation], options: Sequence[str]) -> None:
    lines = [f"seed {seed} {'FAILED' if violations else 'ok'} events {digest}"]
    lines += [textwrap.indent(f"{promise}: {how.rstrip()}", "  ") for promise, how in violations]
    if violations:
        lines.append(f"  make simulate ARGS='{' '.join([f'--replay {seed}', *options])}'")
    print(*lines, sep="\n", flush=True)


if __name__ == "__main__":
    sys.exit(main())
