"""What order for each key costs: 32 handlers that wait 10 ms, with and without `key`.

One receiver works through a backlog whose messages have random keys. The broker is a process of
its own. The rounds of the variants alternate, and each variant's median is reported.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import time
from pathlib import Path
from typing import Any

import ciphermq
from bench import machine
from ciphermq import sync
from ciphermq.testing.processes import TemporaryDeployment, free_port

HANDLERS = 32
WAIT = 0.01
KEYS = 50
MAX_PER_ROUND = 3_500
"""About a second of work."""


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Measure the async and the blocking receiver."""
    cores = machine.two_cores()
    messages = min(options.messages, MAX_PER_ROUND)
    results = []
    with TemporaryDeployment(directory / "stage", ["bob"], port=free_port()) as stage:
        stage.broker()
        stage.register("bob")
        identity = stage.deployment.identity("bob")
        for kind in ("async", "blocking"):
            rounds = [
                [_rate(identity, kind, messages, seed, keyed=keyed) for keyed in (False, True)]
                for seed in range(options.rounds)
            ]
            without_key, with_key = map(statistics.median, zip(*rounds, strict=True))
            results.append(
                {
                    "receiver": kind,
                    "per_second_without_key": round(without_key),
                    "per_second_with_key": round(with_key),
                    "ratio": round(with_key / without_key, 2),
                }
            )
    return {
        "measured": f"{HANDLERS} handlers that each wait {WAIT * 1000:g} ms, with {KEYS} keys",
        "messages": messages,
        "cores_used": cores,
        "results": results,
    }


def _rate(identity: Path, kind: str, messages: int, seed: int, *, keyed: bool) -> float:
    """Messages a second, from the start of `run` to its end."""
    receiving: dict[str, Any] = {"limit": messages, "exclusive": keyed}
    running: dict[str, Any] = {"concurrency": HANDLERS, "key": _key if keyed else None}

    async def run_async() -> float:
        async with ciphermq.connect(identity=identity) as client:
            began = time.perf_counter()
            await client.receiver(**receiving).run(lambda _: asyncio.sleep(WAIT), **running)
            return time.perf_counter() - began

    with sync.connect(identity=identity) as client:
        keys = random.Random(seed).choices(range(KEYS), k=messages)
        client.sender("bob").send_many([str(key) for key in keys])
        if kind == "async":
            return messages / asyncio.run(run_async())
        began = time.perf_counter()
        client.receiver(**receiving).run(lambda _: time.sleep(WAIT), **running)
        return messages / (time.perf_counter() - began)


def _key(message: ciphermq.Message) -> bytes:
    return message.payload
