"""`sender-keys` has its order only from the keys, and `busy-keys` also from the series' rules."""

from __future__ import annotations

import pytest

from simulation.command import unbroken

pytestmark = pytest.mark.long

WITHOUT_KEYS = """
from ciphermq import Outbox, Service

def without_key(method):
    return lambda *arguments, key=None, **options: method(*arguments, **options)

Outbox.add, Service.send = without_key(Outbox.add), without_key(Service.send)
"""


@pytest.mark.slow
@pytest.mark.parametrize("feature", ["sender-keys", "overtaking"])
def test_messages_overtake_each_other_when_the_key_is_left_out(feature: str) -> None:
    promises = {"the_messages_of_a_senders_key_take_effect_in_order"}
    assert not unbroken(promises, "--seeds", "0-39", "--with", feature, first=WITHOUT_KEYS)


AFTER_ANY_CALL = """
from ciphermq.client.receiving.calls.series import SeriesTable

def call_ended(self, call):
    if (series := self._running.pop(call, None)) is not None:
        self._go_on(series)

SeriesTable.call_ended = call_ended
"""


@pytest.mark.slow
def test_followers_overtake_when_a_failure_does_not_end_their_series() -> None:
    promises = {"a_busy_keys_messages_take_effect_in_order"}
    assert not unbroken(promises, "--seeds", "0-39", "--with", "busy-keys", first=AFTER_ANY_CALL)
