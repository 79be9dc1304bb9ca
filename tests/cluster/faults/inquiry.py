"""Finds out where confirmed messages are that have not come."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final
from urllib.parse import quote

from ciphermq.cluster.demo.cluster import SERVERS, server_name
from ciphermq.cluster.demo.traffic import Traffic
from ciphermq.cluster.engine.messages import HEADER
from ciphermq.errors import Unfinished
from ciphermq.protocol.ids import batch_of
from cluster.faults.stage import Stage
from cluster.faults.steps import read_steps

_MOST_READ: Final = 1000
"""Batches that are looked at in each queue."""


def describe(stage: Stage, traffic: Traffic, texts: list[str], say: Callable[[str], None]) -> None:
    """Say all that is known of these missing messages. No sender may be sending."""
    batches = _batches(traffic, texts)
    histories = _histories(stage, set(batches.values()))
    places = _say_queues(stage, say)
    for text, batch in batches.items():
        confirmed = traffic.confirmed[text]
        say(f"{traffic.receiver} misses {text!r}: id {confirmed.id}, batch {batch}")
        steps = [*histories.get(batch, []), (confirmed.at, "the sender has its confirmation")]
        for at, what in sorted(steps, key=lambda step: step[0]):
            say(f"  {datetime.fromtimestamp(at, UTC):%H:%M:%S.%f}"[:-3] + f" {what}")
        say(f"  it waits in {', '.join(places.get(batch, ['no queue']))}")


def inquire(stage: Stage, traffic: Traffic, texts: list[str], say: Callable[[str], None]) -> None:
    """Describe missing messages, then give their queue another leader and say whether they come.

    A new leader releases what RabbitMQ has kept for consumers that are gone.
    """
    describe(stage, traffic, texts, say)
    for node in stage.leaders():
        say(f"node {node.name}, which leads a queue, is started again")
        node.end()
        node.start()
        stage.recover()
    wait_for_confirmed(traffic, stage.timeout)
    places = _say_queues(stage, say)
    for text, batch in _batches(traffic, texts).items():
        where = ", ".join(places.get(batch, ["no queue"]))
        fate = "has come" if text in traffic.received else f"has not come, and waits in {where}"
        say(f"after the change of leaders, {text!r} {fate}")


def _batches(traffic: Traffic, texts: list[str]) -> dict[str, str]:
    return {text: (batch_of(traffic.confirmed[text].id) or b"").hex() for text in texts}


def _histories(stage: Stage, batches: Collection[str]) -> dict[str, list[tuple[float, str]]]:
    """Return what the servers have done with each batch, and when."""
    found: dict[str, list[tuple[float, str]]] = {}
    for server in map(server_name, range(SERVERS)):
        for at, batch, what in read_steps(stage.cluster.stage.directory / f"{server}.log", batches):
            text = what
            for node in stage.nodes:
                text = text.replace(f"<{node.place.address}:{node.port}>", f"node {node.name}")
            found.setdefault(batch, []).append((at, f"{server}: {text}"))
    return found


def _say_queues(stage: Stage, say: Callable[[str], None]) -> dict[str, list[str]]:
    """Say what each queue holds; return the queues in which each batch waits."""
    places: dict[str, list[str]] = {}
    node = stage.nodes[0]
    time.sleep(6)  # RabbitMQ collects its figures every 5 seconds
    for queue in node.api("GET", "queues"):
        name = queue["name"]
        if queue.get("exclusive"):
            continue
        say(
            f"queue {name}: {queue.get('messages_ready')} ready, "
            f"{queue.get('messages_unacknowledged')} unacknowledged, "
            f"{queue.get('consumers')} consumers, leader {queue.get('leader')}"
        )
        wanted = {"count": _MOST_READ, "ackmode": "ack_requeue_true", "encoding": "base64"}
        try:
            waiting = node.api("POST", f"queues/%2F/{quote(name, safe='')}/get", wanted)
        except (OSError, Unfinished) as error:
            say(f"queue {name} can't be read: {error}")
            continue
        for message in waiting:
            with suppress(KeyError, TypeError):  # no batch
                state = json.loads(message["properties"]["headers"][HEADER])
                why = f" ({state['dead']})" if "dead" in state else ""
                places.setdefault(state["id"], []).append(name + why)
    return places


def wait_for_confirmed(
    traffic: Traffic, timeout: float, *, without: Collection[str] = ()
) -> list[str]:
    """Wait for all messages confirmed so far, except those in `without`.

    Return the messages that are still missing after `timeout` seconds without progress.
    """
    left = [text for text in traffic.missing_texts() if text not in without]
    changed = time.monotonic()
    while left and time.monotonic() - changed < timeout:
        if traffic.error is not None:
            raise traffic.error
        time.sleep(0.05)
        before, left = left, [text for text in left if text not in traffic.received]
        if left != before:
            changed = time.monotonic()
    return left
