"""Runs the example shop through each event once, and then through seeded pairs of events."""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

from drill.machines import Site
from drill.nodes import Nodes
from drill.rounds import NOT_WITH_KEYS, OF_THE_DATABASE, ON_ONE_BROKER, ON_THE_CLUSTER, play
from drill.shop import running
from drill.variants import Variant
from drill.waiting import DrillFailed


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="drill", description=__doc__)
    add = parser.add_argument
    add("rounds", nargs="*", metavar="EVENT[+EVENT][@SEED]", help="run only these rounds")
    add("--cluster", action="store_true", help="use two servers on three RabbitMQ nodes")
    add("--batch", type=int, default=0, metavar="N", help="give every handler batch=N")
    add("--keys", type=int, default=0, metavar="N", help="also send bookings in order, with N keys")
    add("--pairs", type=int, default=30, help="how many pairs to draw (default: 30)")
    add("--database", action="store_true", help="only rounds with a failover, crash or restore")
    add("--seed", type=int, default=1, help="the first seed (default: 1)")
    add("--speed", type=int, default=5, help="the clocks' speed on one broker (default: 5)")
    add("--logs", type=Path, help="keep the logs of all rounds here, not only of failed ones")
    add("--list", action="store_true", help="print the rounds, and run none")
    arguments = parser.parse_args()
    events = list(ON_THE_CLUSTER if arguments.cluster else ON_ONE_BROKER)
    if arguments.keys:
        events = [each for each in events if not each.startswith(NOT_WITH_KEYS)]
    seeds = range(arguments.seed, arguments.seed + arguments.pairs)
    firsts = [each for each in events if each in OF_THE_DATABASE or not arguments.database]
    given = arguments.rounds or [*firsts, *(_pair(seed, firsts, events) for seed in seeds)]
    arguments.rounds = [each if "@" in each else f"{each}@{arguments.seed}" for each in given]
    for each in arguments.rounds:
        names, _, seed = each.partition("@")
        if not seed.isdecimal() or not set(names.split("+")) <= set(events):
            parser.error(f"{each} is not EVENT[+EVENT][@SEED]. The events: {', '.join(events)}")
    return arguments


def _pair(seed: int, firsts: list[str], events: list[str]) -> str:
    random = Random(seed)
    first = random.choice(firsts)
    return f"{first}+{random.choice([each for each in events if each != first])}@{seed}"


def _causes(error: BaseException) -> Iterator[str]:
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _causes(each)
    else:
        yield from str(error).splitlines()


async def _passes(site: Site, nodes: Nodes | None, label: str, speed: int) -> bool:
    names, _, seed = label.partition("@")
    cpu_before = sum(os.times()[:4])
    try:
        async with running(site, nodes) as shop:
            outcome = await play(shop, names.split("+"), int(seed), speed)
    except* DrillFailed as errors:
        print(f"FAILED {label}:", *_causes(errors), sep="\n    ", flush=True)
    else:
        facts = [
            f"{len(shop.confirmed)} orders",
            *outcome.coverage,
            *(f"{count} failed as {reason}" for reason, count in outcome.failures.items()),
            *(f"{name} exited {count}×" for name, count in shop.exits.items()),
            f"recovered in {outcome.recovery:.0f} s",
            f"{sum(os.times()[:4]) - cpu_before:.0f} s of CPU",
        ]
        print(f"ok     {label}: {', '.join(facts)}", flush=True)
        return True
    return False


def main() -> int:
    """Return 1 if a round has failed."""
    arguments = _arguments()
    if arguments.list:
        print(*arguments.rounds, sep="\n")
        return 0
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="drill-")))
        site = Site(directory, Variant(arguments.batch, arguments.keys))
        nodes = Nodes(directory / "rabbitmq", stack) if arguments.cluster else None
        speed = 1 if nodes else arguments.speed  # RabbitMQ keeps the real time
        results = []
        for label in arguments.rounds:
            results.append(passed := asyncio.run(_passes(site, nodes, label, speed)))
            if arguments.logs or not passed:
                kept = Path(arguments.logs or tempfile.mkdtemp(prefix="drill-logs-"), label)
                shutil.copytree(site.root / "logs", kept, dirs_exist_ok=True)
                if not passed:
                    print(f"    logs: {kept}", flush=True)
    print(f"{sum(results)} of {len(results)} rounds have passed")
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
