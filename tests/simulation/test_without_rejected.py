"""The workload of `rejected-messages` needs both the kept payloads and the holds."""

from __future__ import annotations

import pytest

from simulation.command import unbroken

pytestmark = pytest.mark.long

WITHOUT_BOTH = """
from ciphermq.database.operations import together
from ciphermq.client.outbox.order import key_blockers
from ciphermq.client.outbox import rejected_messages

key_blockers.add = rejected_messages.enter = lambda *_: together()
"""


@pytest.mark.slow
def test_bookings_are_lost_and_overtaken_when_nothing_is_kept_or_held() -> None:
    promises = {
        "a_rejected_message_survives_the_loss_of_its_dead_letter",
        "nothing_overtakes_a_message_that_holds_its_key",
    }
    arguments = "--seeds", "0-9", "--with", "rejected-messages"
    assert not unbroken(promises, *arguments, first=WITHOUT_BOTH)
