"""What a seed chooses before a run begins: the settings, the workload and the faults."""

from __future__ import annotations

import random
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Any, Final

from ciphermq._common.limits import KIB, MIB
from ciphermq.server.broker.pages import PagingOptions
from ciphermq.transport.options import LinkOptions
from simulation import features

BROKER: Final = "broker"
OUTBOX_SENDER: Final = "alice"
DIRECT_SENDER: Final = "carol"
SENDERS: Final = (OUTBOX_SENDER, DIRECT_SENDER)
RECEIVERS: Final = ("bob", "dave")
EXCHANGE: Final = "news"
"""A fanout exchange, bound to the inbox queue of each receiver."""

FAULT_KINDS: Final = (
    *("cut", "stall", "half-open"),
    *("kill-broker", "power-cut", "restart-broker", "kill-client", "cancel-client"),
    *("full-disk", "io-error", "clock-step"),
)
"""The faults that any seed may have. Features bring their own."""


@dataclass(frozen=True)
class Fault:
    """Something that goes wrong."""

    number: int
    """Its place in the seed's whole plan, by which it can be left out."""
    at: float
    """Seconds after the workload has begun."""
    kind: str
    feature: str | None = None
    """The feature that makes it happen, if any."""


@dataclass(frozen=True)
class Settings:
    """Mostly tiny, so that rare branches are common."""

    segment_size: int
    max_group: int
    checkpoint: int
    fresh_payloads: int
    paging: PagingOptions
    link: LinkOptions
    send_timeout: float
    send_window: int
    batch_bytes: int
    prefetch: int
    queue_limit: int
    store_payloads: bool
    network_latency: float
    network_window: int
    disk_latency: float
    numbering: bool
    """Whether the senders number their messages. Without it, a relay has more batches in flight."""


@dataclass(frozen=True)
class Plan:
    """One run."""

    seed: int
    hostile: bool
    """Whether the broker tampers with what it sends."""
    seconds: float
    """How long messages are sent and faults happen."""
    messages: int
    """About how many the senders send in that time."""
    senders: tuple[str, ...]
    receivers: tuple[str, ...]
    features: tuple[str, ...]
    faults: tuple[Fault, ...]
    settings: Settings

    @property
    def actors(self) -> tuple[str, ...]:
        """The senders and the receivers."""
        return self.senders + self.receivers

    def with_actors(self, *names: str) -> Plan:
        """This plan with these of `SENDERS` and `RECEIVERS`, too."""
        wanted = {*self.actors, *names}
        return replace(
            self,
            senders=tuple(each for each in SENDERS if each in wanted),
            receivers=tuple(each for each in RECEIVERS if each in wanted),
        )

    def with_settings(self, **changes: Any) -> Plan:
        """This plan with other `Settings`."""
        return replace(self, settings=replace(self.settings, **changes))

    def adjusted(self) -> Plan:
        """This plan as its features change it, without the faults of those that it has lost."""
        names = features.complete(self.features)
        faults = tuple(each for each in self.faults if each.feature in (None, *names))
        plan = replace(self, features=names, faults=faults)
        for name in names:
            choices = random.Random(f"{self.seed}/plan of {name}")
            plan = features.available()[name].adjust(plan, choices)
        return plan


def plan_of(seed: int, forced: Collection[str] = ()) -> Plan:
    """The plan of a seed. Each has only some kinds of faults, so that none hides the others.

    Most plans are small: many short runs find more than a few long ones, and are easier to read.
    It has the `forced` features in any case, and a broker that fits them.
    """
    choices = random.Random(f"{seed}/plan")
    hostile, large = seed % 5 == 4, choices.random() < 0.03
    forced = features.with_needs(forced)
    brokers = {features.available()[name].broker for name in forced}
    hostile = "hostile" in brokers or (hostile and "honest" not in brokers)
    seconds = choices.choice((6.0, 12.0) if large else (1.0, 2.0, 4.0))
    kinds = choices.sample(FAULT_KINDS, choices.randint(1, 6 if large else 4))
    count = choices.randint(6, 16) if large else choices.randint(1, 5)
    faults = [(choices.uniform(0, seconds), choices.choice(kinds), "") for _ in range(count)]
    names = features.chosen_by(seed, hostile=hostile, forced=forced)
    for name in names:
        if own := features.available()[name].faults:
            its = random.Random(f"{seed}/faults of {name}")
            faults += [
                (its.uniform(0, seconds), its.choice(own), name) for _ in range(its.randint(1, 4))
            ]
    return Plan(
        seed=seed,
        hostile=hostile,
        seconds=seconds,
        messages=choices.randint(100, 300) if large else choices.randint(10, 40),
        senders=SENDERS if large or choices.random() < 0.1 else (choices.choice(SENDERS),),
        receivers=RECEIVERS if large or choices.random() < 0.15 else RECEIVERS[:1],
        features=names,
        faults=tuple(
            Fault(number, at, kind, name or None)
            for number, (at, kind, name) in enumerate(sorted(faults))
        ),
        settings=_settings(choices),
    )


def _settings(choices: random.Random) -> Settings:
    pick = choices.choice
    timeout = pick((2.0, 5.0))
    return Settings(
        segment_size=pick((16 * KIB, 64 * KIB, MIB)),
        max_group=pick((1, 8 * KIB, MIB)),
        checkpoint=pick((8, 50, 65_536)),
        fresh_payloads=pick((0, 16 * KIB, 32 * MIB)),
        paging=pick((PagingOptions(2, 2), PagingOptions(8, 4), PagingOptions())),
        link=LinkOptions(
            connect_timeout=timeout,
            handshake_timeout=timeout,
            frame_timeout=4 * timeout,
            heartbeat=pick((0.5, 2.0)),
            write_stall_timeout=timeout,
            write_high_water=pick((8 * KIB, 4 * MIB)),
            tls_records=pick((400, 1 << 23, 1 << 23)),
        ),
        send_timeout=pick((0.3, 2.0, 60.0)),
        send_window=pick((1, 3, 16)),
        batch_bytes=pick((KIB, MIB)),
        prefetch=pick((1, 5, 4096)),
        queue_limit=pick((6, 40, 100_000, 100_000)),
        store_payloads=choices.random() < 0.25,
        network_latency=pick((0.000_2, 0.005, 0.03)),
        network_window=pick((64 * KIB, MIB)),
        disk_latency=pick((0.000_5, 0.01, 0.04)),
        numbering=pick((True, False)),
    )
