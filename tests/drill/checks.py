"""What must hold at the end of a round. Each check returns the violations that it finds."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
from collections import Counter
from typing import Final, NamedTuple

from drill.machines import SERVICES
from drill.shop import SECRET, Shop
from support.pages import ROOT
from support.prometheus import program

_RULES: Final = ROOT / "deploy/prometheus-alerts.yaml"


class Hop(NamedTuple):
    """One kind of message: the sender's rows that commit with it, and the receiver's."""

    sender: str
    sent: str
    receiver: str
    effects: str


_HOPS: Final = (
    Hop("shop", "id, message_id FROM orders", "billing", "invoices"),
    Hop("billing", "order_id, message_id FROM invoices", "shop", "steps WHERE kind = 'invoice'"),
    Hop("billing", "order_id, message_id FROM invoices", "shipping", "parcels"),
    Hop("shipping", "order_id, message_id FROM parcels", "shop", "steps WHERE kind = 'parcel'"),
)


async def effects(shop: Shop) -> tuple[list[str], Counter[str]]:
    """Each committed message has one effect, or its sender shows an expected reason for none.

    Also returns how many messages have failed for each such reason.
    """
    query, failures = shop.database.query, Counter[str]()
    stored = {order for (order,) in await query("shop", "SELECT id FROM orders")}
    found = [f"order {order} was confirmed and is gone" for order in shop.confirmed - stored]
    for hop in _HOPS:
        sent = dict(await query(hop.sender, f"SELECT {hop.sent}"))
        rows = await query(hop.receiver, f"SELECT order_id FROM {hop.effects}")
        counts = Counter(order for (order,) in rows)
        for order in sorted({*sent, *counts}):
            what = f"order {order} has {counts[order]} {hop.effects}"
            if order not in sent:
                found.append(f"{what}, but {hop.sender} has not committed it")
            elif counts[order] > 1:
                found.append(what)
            elif not counts[order]:
                reason = await asyncio.to_thread(_outcome, shop, hop, sent[order])
                if reason in shop.expected:
                    failures[reason] += 1
                else:
                    found.append(f"{what}, and the Outbox says {reason}")
    return found, failures


def _outcome(shop: Shop, hop: Hop, message_id: str) -> str:
    with shop.outbox(hop.sender) as outbox:
        for entry in outbox.failed():
            if message_id in entry.message_ids and hop.receiver in entry.receivers:
                return entry.code
        return outbox.state(message_id).status


async def dead_letters(shop: Shop) -> list[str]:
    """Each dead letter has an expected reason."""
    found = []
    for queue in SERVICES:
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
        await shop.database.query("postgres", "CHECKPOINT")
        catalog = "SELECT oid FROM pg_database WHERE datname = current_database()"
        ((number,),) = await shop.database.query("postgres", catalog)
        places += [shop.nodes.directory, shop.database.data / f"base/{number}"]
    assert all(each.is_dir() for each in places)
    search = subprocess.run(["grep", "-rlsF", SECRET, *places], capture_output=True, text=True)
    return [f"{path} has plaintext" for path in search.stdout.splitlines()]


async def alerts(shop: Shop) -> list[str]:
    """No rule that we ship would fire, or be pending, if all metrics stayed as they are."""
    used, series = set(re.findall(r"ciphermq_\w+", _RULES.read_text())), {}
    for unit in shop.all_units:
        job = "ciphermq" if unit in shop.units["broker"] else "ciphermq-relay"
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
