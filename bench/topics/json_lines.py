"""How fast another program stores messages through ``ciphermq send --json-lines --outbox``.

The comparison is a Python program that adds each message to its own Outbox in one transaction,
while its relay runs. Each line has an id. The time ends with the last answer, and leaves out the
start of the command. A receiver takes the messages meanwhile, and returns their receipts.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any

import ciphermq
from bench.helpers import machine, markdown
from ciphermq.testing.processes import TemporaryDeployment, free_port

_MOST_WAITING = 2000
_MOST_STREAMED = 30_000
_PAYLOAD = "x" * 200
_KEYS = 1000


def measure(directory: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Run each caller once in each round, with a new broker and Outbox."""
    cores = machine.two_cores()
    few, many = min(options.messages, _MOST_WAITING), min(options.messages, _MOST_STREAMED)
    callers = {
        "Python, one transaction for each message": partial(_python, count=few),
        "waits for each answer": partial(_child, count=few, waits=True),
        "doesn't wait": partial(_child, count=many, waits=False),
        "doesn't wait, with ordering keys": partial(_child, count=many, waits=False, keys=_KEYS),
    }
    rates: dict[str, list[float]] = {name: [] for name in callers}
    for number in range(options.rounds):
        for index, (name, caller) in enumerate(callers.items()):
            folder = directory / f"{number}-{index}"
            with TemporaryDeployment(folder, ["lab", "hospital"], port=free_port()) as site:
                site.broker()
                site.register("hospital")
                site.start("receiver", "receive", identity="hospital")
                site.wait_for_consumers(1)
                rates[name].append(caller(site.deployment.identity("lab"), folder / "outbox"))
    results = [
        {"caller": name, "per_second": round(statistics.median(each))}
        for name, each in rates.items()
    ]
    return {
        "measured": "messages a second that a caller stores in an Outbox",
        "payload_bytes": len(_PAYLOAD),
        "cores_used": cores,
        "results": results,
    }


def table(result: dict[str, Any]) -> str:
    """Format the measurements."""
    rows = ([each["caller"], markdown.number(each["per_second"])] for each in result["results"])
    return markdown.table(["caller", "messages stored a second"], rows)


def _python(identity: Path, file: Path, *, count: int) -> float:
    def add() -> float:
        with ciphermq.Outbox(file, identity=identity, receipts=True) as outbox:
            began = time.monotonic()
            for _ in range(count):
                outbox.add(_PAYLOAD, to="hospital")
            return count / (time.monotonic() - began)

    async def add_while_relaying() -> float:
        with ciphermq.Outbox(file, identity=identity, receipts=True) as outbox:
            async with ciphermq.connect(identity=identity) as client, client.relay(outbox):
                return await asyncio.to_thread(add)

    return asyncio.run(add_while_relaying())


def _child(identity: Path, file: Path, *, count: int, waits: bool, keys: int = 0) -> float:
    lines = [
        json.dumps({"id": n, "payload": _PAYLOAD, "key": n % keys if keys else None}) + "\n"
        for n in range(count + 1)
    ]
    command = [sys.executable, "-m", "ciphermq", "send", "hospital", "--json-lines"]
    command += ["--outbox", str(file), "--identity", str(identity)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
    ) as child:
        if child.stdin is None or child.stdout is None:
            raise AssertionError("the command has no pipes")
        try:
            answers = (line for line in map(json.loads, child.stdout) if "outcome" not in line)
            child.stdin.write(lines.pop())
            next(answers)  # the command has started
            began = time.monotonic()
            if not waits:
                threading.Thread(target=child.stdin.write, args=["".join(lines)]).start()
            for line in lines:
                if waits:
                    child.stdin.write(line)
                if "error" in (answer := next(answers)):
                    raise AssertionError(answer)
            return count / (time.monotonic() - began)
        finally:
            child.kill()
