"""What must hold at the end of a round. Each check returns the violations that it finds."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from drill.machines import SERVICES
from drill.shop import SECRET, Shop
from drill.waiting import until
from support.user.pages import ROOT
from support.user.prometheus import program

_RULES: Final = ROOT / "deploy/prometheus-alerts.yaml"


class Hop(NamedTuple):
    """One kind of message: the sender's rows that commit with it, and the receiver's."""

    sender: str
    sent: str
    receiver: str
    effects: str


HOPS: Final = (
    Hop("shop", "id, message_id FROM orders", "billing", "invoices"),
    Hop("billing", "order_id, message_id FROM invoices", "shop", "steps WHERE kind = 'invoice'"),
    Hop("billing", "order_id, message_id FROM invoices", "shipping", "parcels"),
    Hop("shipping", "order_id, message_id FROM parcels", "shop", "steps WHERE kind = 'parcel'"),
    Hop("shop", "id, event_id FROM orders", "shipping", "forecasts"),
)


async def effects(shop: Shop) -> tuple[list[str], Counter[str]]:
    """Each committed message has one effect, or its sender shows an expected reason for none.

    A message that a restore has taken from its sender has one effect at most. Also returns how many
    messages have failed for each reason.
    """
    failures = Counter[str]()
    stored = {order for (order,) in await shop.query("shop", "SELECT id FROM orders")}
    gone = shop.confirmed - stored - shop.lost_rows["shop"].keys()
    found = [f"order {order} was confirmed and is gone" for order in gone]
    for hop in HOPS:
        sent, lost = defaultdict[int, list[str]](list), shop.lost_rows[hop.sender]
        for order, message_id in await shop.query(hop.sender, f"SELECT {hop.sent}"):
            sent[order].append(message_id)
        rows = await shop.query(hop.receiver, f"SELECT order_id FROM {hop.effects}")
        counts = Counter(order for (order,) in rows)
        for order in sorted({*sent, *counts}):
            what = f"order {order} has {counts[order]} {hop.effects}"
            if not sent[order] and not lost[order]:
                found.append(f"{what}, but {hop.sender} has not committed it")
            elif counts[order] > len(sent[order]) + lost[order]:
                found.append(what)
            elif (missing := len(sent[order]) - counts[order]) > 0:
                reasons = [await asyncio.to_thread(_outcome, shop, hop, one) for one in sent[order]]
                if len(expected := [each for each in reasons if each in shop.expected]) >= missing:
                    failures.update(expected[:missing])
                else:
                    found.append(f"{what}, and the Outbox says {', '.join(reasons)}")
    return found, failures


async def order_by_key(shop: Shop) -> list[str]:
    """Each committed booking has one entry, made when exactly its predecessors had theirs."""
    if not shop.site.variant.keys:
        return []
    sent = Counter(dict(await shop.query("shop", "SELECT account, bookings FROM accounts")))
    entries = await shop.query("billing", "SELECT account, number, earlier FROM entries")
    found = [] if shop.booked else ["no booking was confirmed"]
    found += [f"account {each} has lost confirmed bookings" for each in shop.booked - sent]
    return found + wrong_entries(sent, entries)


def wrong_entries(sent: Mapping[int, int], entries: Sequence[tuple[int, ...]]) -> list[str]:
    """Compare the rows of `entries` with the number of each account's bookings."""
    found = []
    for account in sorted({*sent, *(each[0] for each in entries)}):
        made = sorted((earlier, number) for owner, number, earlier in entries if owner == account)
        if made != list(pairwise(range((count := sent.get(account, 0)) + 1))):
            found.append(f"account {account} has {count} bookings, but (earlier, number) {made}")
    return found


async def new_event_arrives(shop: Shop) -> None:
    """Place an order in the idle shop, and wait until the subscriber has its event."""
    count = "SELECT count(*) FROM forecasts"
    before = await shop.query("shipping", count)

    async def has_arrived() -> bool:
        return await shop.query("shipping", count) > before

    await until(shop.order, "one more order")
    await until(has_arrived, "a new event at the subscriber")


def _outcome(shop: Shop, hop: Hop, message_id: str) -> str:
    with shop.outbox(hop.sender) as outbox:
        for entry in outbox.failed():
            if message_id in entry.message_ids and hop.receiver in entry.receivers:
                return entry.code
        return outbox.state(message_id).status


async def dead_letters(shop: Shop) -> list[str]:
    """Each dead letter has an expected reason."""
    found = []
    for queue in (each for service in SERVICES for each in shop.queues(service)):
        if await shop.metric("broker", "ciphermq_queue_messages_ready", queue=f"dead.{queue}"):
            listed = await shop.operate(f"ciphermq dead list {queue} --json")
            reasons = set(re.findall(r'"reason": ?"(.*?)"', listed))
            assert reasons, listed
            found += [f"{queue} has dead letters with {each}" for each in reasons - shop.expected]
    return found


async def plaintext(shop: Shop) -> list[str]:
    """No payload is in the broker's files, backups and lost disks, or in any log."""
    places = [shop.site.root / "broker", shop.site.root / "logs"]
    if shop.nodes:
        await shop.query("postgres", "CHECKPOINT")
        catalog = "SELECT oid FROM pg_database WHERE datname = current_database()"
        ((number,),) = await shop.query("postgres", catalog)
        places += [shop.nodes.directory, shop.database.primary.data / f"base/{number}"]
    assert all(each.is_dir() for each in places)
    search = subprocess.run(["grep", "-rlsF", SECRET, *places], capture_output=True, text=True)
    return [f"{path} has plaintext" for path in search.stdout.splitlines()]


async def alerts(shop: Shop) -> list[str]:
    """No rule that we ship would fire, or be pending, if all metrics stayed as they are."""
    used, series = set(re.findall(r"ciphermq_\w+", _RULES.read_text())), {}
    for unit in shop.all_units:
        job = "ciphermq" if unit in shop.units["broker"] else "ciphermq-service"
        target, text = f'job="{job}",instance="{unit.name}"', await unit.metrics()
        series[f"up{{{target}}}"] = float(bool(text))
        for name, labels, value in re.findall(r"(?m)^(\w+)(?:\{(.*)\})? (\S+)$", text):
            # The free space is that of the machine that runs the drill.
            if name in used and name != "ciphermq_disk_free_bytes":
                series[f"{name}{{{target},{labels}}}"] = float(value)
    test = {
        "interval": "1m",
        "input_series": [{"series": key, "values": f"{series[key]:f}+0x20"} for key in series],
        "promql_expr_test": [{"expr": "ALERTS", "eval_time": "20m"}],
    }
    file = shop.site.root / "logs/alerts.json"
    file.write_text(json.dumps({"rule_files": [str(_RULES)], "tests": [test]}))
    words = [program("promtool"), "test", "rules", str(file)]
    done = subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    found = re.findall(r'alertname="(\w+)", (.*?)\}', done.stdout)
    assert bool(found) == bool(done.returncode), done.stdout
    return [f"{name} fires: {labels}" for name, labels in found]
