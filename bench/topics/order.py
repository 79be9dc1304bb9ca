"""What order for each key costs, with the sender's `key` and with the receiver's.

"services": one `Service` has a backlog in its Outbox when its relay starts, and another inserts a
row for each message with the default handler. The messages have no key, one key, or 1,000 keys in
turn. A round has a 250th of --messages. One key is also measured on a distant link, which adds
50 ms to each round trip between the sender and the broker.

"results": 32 handlers wait 10 ms each, with and without the receiver's `key`. One receiver works
through a backlog whose messages have random keys.

The broker is a process of its own. The variants take turns, and each one's median is reported.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import ciphermq
from bench.helpers import machine, markdown, shops
from bench.helpers.shop_ends import PEERS
from bench.helpers.slow_link import SlowLink
from ciphermq import sync
from ciphermq.testing.processes import TemporaryDeployment, free_port

HANDLERS = 32
WAIT = 0.01
KEYS = 50
MANY_KEYS = 1_000
DISTANT_ROUND_TRIP = 0.05
MAX_PER_ROUND = 3_500
"""About a second of work."""


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Measure the async and the blocking receiver, and then the services."""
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
        "services": _services(directory / "services", options),
    }


def table(result: dict[str, Any]) -> str:
    """Format the measurements as the manual shows them."""
    services = (
        [
            each["system"],
            f"{each['per_second_without_key']:,}/s",
            markdown.rate(each["per_second_with_one_key"]),
            markdown.rate(each["per_second_with_one_distant_key"]),
            f"{each[f'per_second_with_{MANY_KEYS}_keys']:,}/s ({each['ratio']:.2f})",
        ]
        for each in result["services"]
    )
    receivers = (
        [
            each["receiver"],
            f"{each['per_second_without_key']:,}/s",
            f"{each['per_second_with_key']:,}/s ({each['ratio']:.2f})",
        ]
        for each in result["results"]
    )
    return markdown.paragraphs(
        markdown.table(
            ["`Service`", "no key", "one key", "one key, distant link", f"{MANY_KEYS:,} keys"],
            services,
        ),
        markdown.table(
            [f"a receiver with {HANDLERS} handlers", "no key", f"{KEYS} keys"], receivers
        ),
    )


def _services(directory: Path, options: argparse.Namespace) -> list[dict[str, Any]]:
    count = max(10, options.messages // 250)
    systems = [each for each in options.systems if each not in PEERS]
    results = []
    with shops.opened(directory, systems) as (servers, opened), _distant(servers) as distant_url:
        variants = [(0, None), (1, None), (1, distant_url), (MANY_KEYS, None)]
        for shop in opened:
            rounds = [
                [_service_rate(shop, count, keys, url) for keys, url in variants]
                for _ in range(options.rounds)
            ]
            none, one, distant, many = map(statistics.median, zip(*rounds, strict=True))
            results.append(
                {
                    "system": shop.system,
                    "messages": count,
                    "per_second_without_key": round(none),
                    "per_second_with_one_key": round(one, 1),
                    "per_second_with_one_distant_key": round(distant, 1),
                    f"per_second_with_{MANY_KEYS}_keys": round(many),
                    "ratio": round(many / none, 2),
                }
            )
    return results


@contextmanager
def _distant(servers: shops.Servers) -> Iterator[str]:
    """Yield a URL that leads to the broker through a slow link."""
    link = SlowLink(servers.stage.port)
    link.delay = DISTANT_ROUND_TRIP
    with link.listening() as port:
        yield f"cmq://localhost:{port}"


def _service_rate(shop: shops.Shop, messages: int, keys: int, url: str | None) -> float:
    """Messages a second, from the first effect to the last. The sender connects to `url`."""
    with shop.measurement():
        shop["sender"].ask("store", orders := shop.new_orders(messages), keys)
        shop.analyse()
        shop["worker"].ask("start_worker", {})
        shop["sender"].ask("start_sender", url)
        times = shop.invoiced(orders)
    if any(times[key::keys] != sorted(times[key::keys]) for key in range(keys)):
        raise AssertionError(f"{shop.system}: a message has overtaken another of its key")
    return shops.rate(times)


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
