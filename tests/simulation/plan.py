"""What a seed chooses before a run begins: the settings, the workload and the faults."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Final

from ciphermq._common.limits import KIB, MIB
from ciphermq.server.broker.pages import PagingOptions
from ciphermq.transport.options import LinkOptions

BROKER: Final = "broker"
OUTBOX_SENDER: Final = "alice"
DIRECT_SENDER: Final = "carol"
RECEIVERS: Final = ("bob", "dave")
OWNER: Final = "erin"
"""Owns the group, and sends to it."""
REVOKED: Final = "frank"
CLIENTS: Final = (OUTBOX_SENDER, DIRECT_SENDER, *RECEIVERS, OWNER, REVOKED)
GROUP: Final = f"{OWNER}/team"
EXCHANGE: Final = f"{OWNER}/news"

FAULT_KINDS: Final = (
    *("cut", "stall", "half-open"),
    *("kill-broker", "power-cut", "restart-broker", "kill-client", "cancel-client"),
    *("full-disk", "io-error", "clock-step"),
)
FEATURES: Final = (
    *("cancels", "nacks", "delays", "large", "requests"),
    *("group", "new-keys", "renewals", "revocation"),
)


@dataclass(frozen=True)
class Fault:
    """Something that goes wrong."""

    number: int
    """Its place in the seed's whole plan, which also seeds its details."""
    at: float
    """Seconds after the workload has begun."""
    kind: str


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


@dataclass(frozen=True)
class Plan:
    """One run."""

    seed: int
    hostile: bool
    """Whether the broker tampers with what it sends."""
    seconds: float
    """How long messages are sent and faults happen."""
    features: tuple[str, ...]
    faults: tuple[Fault, ...]
    settings: Settings


def plan_of(seed: int) -> Plan:
    """The plan of a seed. Each has only some kinds of faults, so that none hides the others."""
    choices = random.Random(f"{seed}/plan")
    seconds = choices.choice((3.0, 6.0, 12.0))
    kinds = choices.sample(FAULT_KINDS, choices.randint(1, 6))
    times = sorted(choices.uniform(0, seconds) for _ in range(choices.randint(2, 14)))
    return Plan(
        seed=seed,
        hostile=seed % 5 == 4,
        seconds=seconds,
        features=tuple(each for each in FEATURES if choices.random() < 0.35),
        faults=tuple(Fault(number, at, choices.choice(kinds)) for number, at in enumerate(times)),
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
    )
