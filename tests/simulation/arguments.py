"""The command line of `make simulate`."""

from __future__ import annotations

import argparse
import itertools
import math
import os
import re
from collections.abc import Callable
from typing import Final

from simulation import features
from simulation.plan import plan_of
from simulation.shrink import Reduction, parts_of
from simulation.workers import TIMEOUT

_OF_SEARCH: Final = ("seeds", "minutes", "first_failure")
_OF_REPLAY: Final = ("frames", "shrink", "without", "window", "messages", "variant")
_SHRINK_RUNS: Final = 300
_MOST_JOBS: Final = 1024
_MOST_SECONDS: Final = 1_000_000
"""The system's timers take no value that is much larger."""


def parse() -> argparse.Namespace:
    """The arguments, with a `reduction` for a replay. Exits with a message if they are wrong."""
    parser = _parser()
    arguments = parser.parse_args()
    replays = arguments.replay is not None
    for name in _OF_SEARCH if replays else _OF_REPLAY:
        if getattr(arguments, name) != parser.get_default(name):
            problem = "doesn't go with" if replays else "needs"
            parser.error(f"--{name.replace('_', '-')} {problem} --replay")
    if mistake := _mistake_in_features(arguments.forced):
        parser.error(mistake)
    if replays:
        plan = plan_of(arguments.replay, arguments.forced)
        parts = parts_of(plan)
        if unknown := [each for each in arguments.without if each not in parts]:
            parser.error(f"this seed can't lose {unknown[0]}, only {','.join(parts)}")
        if arguments.window and arguments.window[1] > plan.seconds:
            parser.error(f"--window ends after this seed's workload of {plan.seconds:g} s")
        arguments.reduction = Reduction(
            arguments.without, arguments.window, arguments.messages, arguments.variant
        )
        reduced = arguments.reduction.of(plan)
        if not (reduced.senders and reduced.receivers):
            parser.error("--without must leave a sender and a receiver")
    return arguments


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m simulation",
        description="Simulate the queue under faults, for many seeds; or replay one of them.",
        allow_abbrev=False,
    )
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    add = parser.add_argument
    add("--with", dest="forced", type=_names, default=(), metavar="FEATURE[,…]", help="in any case")
    add("--jobs", type=_whole(1, _MOST_JOBS), default=cores or 1, metavar="N", help="(the cores)")
    add(
        "--timeout",
        type=_duration,
        default=TIMEOUT,
        metavar="SECONDS",
        help="CPU time after which a seed has hung (%(default)g)",
    )

    add = parser.add_argument_group("many seeds").add_argument
    add("--seeds", type=_seeds, help="as in 0-99,250 or 1000-; by default from a random one on")
    add("--minutes", type=_duration, help="begin no seed after this time; Ctrl-C ends at once")
    add("--first-failure", action="store_true", help="end at the first seed that fails")

    add = parser.add_argument_group("one seed").add_argument
    add("--replay", type=_whole(0), metavar="SEED", help="print its plan and its timeline")
    add("--frames", action="store_true", help="show the broker's frames and all repeated lines")
    add(
        "--shrink",
        type=_whole(1),
        nargs="?",
        const=_SHRINK_RUNS,
        metavar="RUNS",
        help="first drop what its failure doesn't need, in so many runs at most (%(const)d)",
    )

    add = parser.add_argument_group("what --shrink finds").add_argument
    add("--without", type=_names, default=(), metavar="PARTS", help="as in 0,3,delays,dave")
    add("--window", type=_window, metavar="FROM-TO", help="keep these seconds of the workload")
    add("--messages", type=_whole(1), metavar="N", help="send about so many messages")
    add("--variant", type=_whole(0), default=0, metavar="N", help="other delays and choices")
    return parser


def _mistake_in_features(forced: tuple[str, ...]) -> str | None:
    known = features.available()
    if unknown := [name for name in forced if name not in known]:
        return f"there is no feature {unknown[0]}, only {','.join(known)}"
    wanted = (known[name] for name in features.with_needs(forced))
    for one, other in itertools.combinations(wanted, 2):
        if not one.goes_with(other) or {one.broker, other.broker} == {"honest", "hostile"}:
            return f"no seed can have both {one.name} and {other.name}"
    return None


def _names(text: str) -> tuple[str, ...]:
    if not (names := text.replace(",", " ").replace("_", "-").split()):
        raise argparse.ArgumentTypeError("it names nothing")
    return tuple(dict.fromkeys(names))


def _whole(least: int, most: float = math.inf) -> Callable[[str], int]:
    def convert(text: str) -> int:
        if not (re.fullmatch(r"[0-9]{1,30}", text) and least <= int(text) <= most):
            limit = "on" if most == math.inf else f"to {most}"
            raise argparse.ArgumentTypeError(f"{text!r} is no whole number from {least} {limit}")
        return int(text)

    return convert


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return math.nan


def _duration(text: str) -> float:
    if not 0 < _number(text) <= _MOST_SECONDS:
        raise argparse.ArgumentTypeError(f"{text!r} is no number above 0 and up to {_MOST_SECONDS}")
    return float(text)


def _window(text: str) -> tuple[float, float]:
    start, end = map(_number, text.partition("-")[::2])
    if not 0 <= start < end:
        raise argparse.ArgumentTypeError(f"{text!r} is no span of seconds, such as 0.5-2")
    return start, end


def _seeds(text: str) -> list[tuple[int, int | None]]:
    """The first and the last seed of each range; None if it has no end."""
    ranges = []
    for part in text.split(","):
        found = re.fullmatch(r"\s*([0-9]{1,30})(-([0-9]{0,30}))?\s*", part)
        if not found or (found[3] and int(found[3]) < int(found[1])):
            raise argparse.ArgumentTypeError(f"{part!r} is no seed and no range, such as 0-99")
        last = found[3] if found[2] else found[1]
        ranges.append((int(found[1]), int(last) if last else None))
    return ranges
