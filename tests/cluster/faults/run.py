"""One run: random faults, one after the other, and what has become of the messages."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec

from ciphermq.cluster.demo.traffic import Traffic
from cluster.faults.inquiry import describe, inquire, wait_for_confirmed
from cluster.faults.kinds import KINDS
from cluster.faults.stage import NoRecovery, Stage, StageOptions


class KindResult(msgspec.Struct):
    """The faults of one kind."""

    faults: int = 0
    longest_pause: float = 0.0
    """Seconds that a receiver got no message, until all was well again."""
    nodes_restarted: int = 0
    """Nodes that did not recover by themselves."""


class Result(msgspec.Struct):
    """What has become of the messages."""

    seed: int
    kinds: dict[str, KindResult]
    seconds: float = 0.0
    confirmed: int = 0
    received: int = 0
    duplicates_dropped: int = 0
    lost: int = 0
    stuck: int = 0
    """Messages that came only when their queue had another leader."""
    shown_twice: int = 0
    out_of_order: int = 0
    recovered: bool = True

    @property
    def faults(self) -> int:
        """The total number of faults."""
        return sum(kind.faults for kind in self.kinds.values())

    @property
    def held(self) -> bool:
        """Whether every confirmed message came once and in order, and the cluster is whole."""
        wrong = self.lost + self.stuck + self.shown_twice + self.out_of_order
        return self.recovered and not wrong

    def add(self, traffic: Traffic) -> None:
        """Count the messages of a pair of clients, which have ended."""
        self.confirmed += len(traffic.confirmed)
        self.received += len(traffic.received)
        self.duplicates_dropped += traffic.dropped
        self.lost += traffic.missing
        self.shown_twice += traffic.shown_twice
        self.out_of_order += traffic.out_of_order

    def as_dict(self) -> dict[str, Any]:
        """All results, for JSON."""
        return {"faults": self.faults, "held": self.held, **msgspec.to_builtins(self)}


def plan(seed: int, kinds: Sequence[str]) -> Iterator[tuple[str, random.Random]]:
    """The faults of a seed, without an end: each one's kind, and what decides its details.

    All of `kinds` come, in an order by chance, then all again.
    """
    rng = random.Random(seed)
    while True:
        for name in rng.sample(kinds, len(kinds)):
            yield name, random.Random(rng.getrandbits(64))


def run(
    directory: Path,
    *,
    seed: int,
    faults: int,
    seconds: float,
    kinds: Sequence[str],
    isolated: bool,
    ending: Callable[[], bool],
    say: Callable[[str], None],
    options: StageOptions,
) -> Result:
    """Let so many faults happen, but no more after `seconds`, or once `ending` is true."""
    began = time.monotonic()
    result = Result(seed, {name: KindResult() for name in kinds})
    with ExitStack() as stack:
        stage = Stage(directory, stack, isolated=isolated, options=options)
        say("three RabbitMQ nodes, PostgreSQL, two servers and four clients work")
        stack.callback(stage.note_queues)
        with ExitStack() as sending:
            for traffic in stage.traffic:
                sending.enter_context(traffic)
            stage.wait_for_messages()
            lost: dict[Traffic, set[str]] = {traffic: set() for traffic in stage.traffic}
            for number, (name, rng) in enumerate(plan(seed, kinds), 1):
                if number > faults or ending() or time.monotonic() - began > seconds:
                    break
                try:
                    say(f"{number}: {_one(stage, name, rng, result.kinds[name])}")
                    result.stuck += _look_for_missing(stage, lost, say)
                except NoRecovery as error:
                    say(f"{number}: {name} is the last fault, since {error}")
                    result.kinds[name].faults += 1
                    result.recovered = False
                    break
        for traffic in stage.traffic:
            result.add(traffic)
            if left := [text for text in traffic.missing_texts() if text not in lost[traffic]]:
                describe(stage, traffic, left, say)
    result.seconds = round(time.monotonic() - began)
    return result


def _look_for_missing(
    stage: Stage, lost: dict[Traffic, set[str]], say: Callable[[str], None]
) -> int:
    """Inquire into what has not come; return how much has come then, and add the rest to `lost`.

    This follows each fault, because the next one could release what RabbitMQ has kept.
    """
    stuck = 0
    with ExitStack() as pauses:
        for traffic in stage.traffic:
            pauses.enter_context(traffic.paused())
        for traffic in stage.traffic:
            if texts := wait_for_confirmed(traffic, stage.timeout, without=lost[traffic]):
                inquire(stage, traffic, texts, say)
                stuck += sum(text in traffic.received for text in texts)
                lost[traffic].update(text for text in texts if text not in traffic.received)
    return stuck


def _one(stage: Stage, name: str, rng: random.Random, result: KindResult) -> str:
    """Let one fault happen, wait until all is well again, and return what to say of it."""
    kind = KINDS[name]
    before = [(len(each.received) - 1, each.out_of_order) for each in stage.traffic]
    lasts = rng.uniform(*kind.lasts)
    with kind.begin(stage, rng) as what:
        time.sleep(lasts)
    restarted = stage.recover()
    if name == "disk-full":
        restarted += stage.restart_nodes_if_silent()
    stage.wait_for_messages()
    pauses = [
        each.longest_pause_after(count)
        for each, (count, _) in zip(stage.traffic, before, strict=True)
    ]
    result.faults += 1
    result.longest_pause = max(result.longest_pause, round(max(pauses), 1))
    result.nodes_restarted += len(restarted)
    notes = [f"{lasts:.1f} s", "longest pauses " + " and ".join(f"{each:.1f} s" for each in pauses)]
    if restarted:
        notes.append(f"{' and '.join(restarted)} had to be started again")
    late = sum(each.out_of_order for each in stage.traffic) - sum(count for _, count in before)
    if late:
        notes.append(f"{late} messages out of order")
    return f"{what} ({'; '.join(notes)})"
