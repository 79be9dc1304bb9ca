"""The workload of `sender-keys` has its order only from the keys."""

from __future__ import annotations

import pytest

from simulation.command import unbroken

pytestmark = pytest.mark.extended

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
