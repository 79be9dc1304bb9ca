"""Finds the dead letters that a test has caused, so that losing a message fails the test."""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from typing import Any, Final

from ciphermq import sync
from ciphermq.client.dead_letters import broker_ids
from ciphermq.errors import NotFound
from ciphermq.protocol.ids import DEAD_PREFIX

type _Failed = Sequence[Container[tuple[str, str]]]
"""For each service, the messages on which a handler has failed, as pairs of the queue's name and
the broker's id for the message.
"""

_MOST_PEEKED: Final = 100

_AFTER_AN_EXCEPTION: Final = ("invalid-payload", "tries", "timeout")

_REMEDIES: Final = {
    "sender-not-allowed": "add the sender to the handler's `senders`",
    "route-not-allowed": "send it to the handler's `queue`, or through its `exchange`",
    "batch-too-large": "raise the handler's `max_size`",
}


class DeadLetterWatch:
    """Reports each dead letter of one broker once."""

    def __init__(self) -> None:
        self._reported: set[tuple[object, ...]] = set()

    def new(self, admin: sync.Client, failed: _Failed) -> list[str]:
        """Describe each dead letter that has not been reported yet.

        Messages whose handler has raised an exception are left out, because `wait_until_idle`
        already raises that exception in the test.
        """
        found = dict(_dead_letters(admin, failed))
        new = [text for key, text in found.items() if key not in self._reported]
        self._reported |= found.keys()
        return new


def _dead_letters(admin: sync.Client, failed: _Failed) -> Iterator[tuple[tuple[object, ...], str]]:
    for queue in admin.rows("queues"):
        name, is_dead = queue["name"], queue["name"].startswith(DEAD_PREFIX)
        # Search every queue that has messages, not only the dead-letter queues, because a
        # `dead_letter_exchange` can route dead letters to any queue.
        if not (count := queue["messages_ready"] + queue["messages_unacked"]):
            continue
        try:
            batches = admin.peek(name, _MOST_PEEKED)
        except NotFound:  # the queue was deleted meanwhile
            continue
        for batch in batches:
            dead = batch["dead"]
            if dead and not _follows_exception(batch, failed):
                key = (name, batch["batch_id"], batch["bitmap"], dead.get("at_ms"))
                yield key, _describe(batch["sender"], dead)
        if is_dead and len(batches) == _MOST_PEEKED:
            yield (name, count), f"{name} has {count} dead letters"


def _follows_exception(batch: dict[str, Any], failed: _Failed) -> bool:
    dead = batch["dead"]
    return dead["reason"] in _AFTER_AN_EXCEPTION and all(
        any((dead["queue"], broker_id) in each for each in failed)
        for broker_id in broker_ids(batch["batch_id"], batch["bitmap"], batch["count"])
    )


def _describe(sender: str, dead: dict[str, Any]) -> str:
    reason = " ".join(filter(None, (dead["reason"], dead.get("detail"))))
    remedy = next((f": {text}" for code, text in _REMEDIES.items() if code in reason), "")
    return (
        f"a message from {sender} in the queue {dead['queue']} is a dead letter ({reason}){remedy}"
    )
