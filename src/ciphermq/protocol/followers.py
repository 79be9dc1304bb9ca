"""Defines followers, with which a busy ordering key needs no round trip for each message.

A sender releases only a key's first message, its *head*. If the receiver asks for them, the head's
batch also has copies of the key's next messages, its *followers*. A follower is marked as a
placeholder, which every receiver acks at once. So the broker keeps no follower, and the sender
holds each of these messages until it has a receipt or becomes the head itself.

A receiver may handle a follower only after it has itself committed the message before it in the
batch. The batch's signature covers that order. A receiver may also ignore any follower.

A follower's copies together use one of the sender's `max_attempts`. A follower's call that crashes
or times out doesn't count towards `max_tries`, which happens at most once for each message.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from ciphermq.protocol.numbering import MAX_RUNS, Run

MAX_FOLLOWERS: Final = MAX_RUNS - 1  # limit
"""How many copies of an ordering key's next messages may travel with the key's first message."""

HEADER: Final = "ciphermq-followers"
"""The header of a receipt's message in which a receiver says how many followers it wants."""


def is_follower(run: Run, sent_ms: int) -> bool:
    """Return whether a run is a follower. `sent_ms` is the time of the run's first message.

    Any other placeholder stands for a message that must not be delivered, and has the time 0.
    """
    return run.count == run.skip == 1 and sent_ms != 0


def wanted_in(headers: Mapping[str, str]) -> int:
    """Return how many followers the headers of a receipt's message ask for."""
    text = headers.get(HEADER, "")
    is_valid = text.isascii() and text.isdecimal() and len(text) <= len(str(MAX_FOLLOWERS))
    return min(int(text), MAX_FOLLOWERS) if is_valid else 0
