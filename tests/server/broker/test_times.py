"""What is published while the clock has jumped, by a sender whose clock is right."""

from __future__ import annotations

import pytest

from ciphermq.server.broker.times import Times
from support.queues.broker_rig import Rig

HOUR = 3_600_000


@pytest.mark.parametrize(
    "during",
    [Times(HOUR, 0), Times(-240_000, -240_000), Times(0, -HOUR, agreed_offset=-HOUR)],
    ids=["wrongly ahead", "wrongly behind", "rightly ahead"],
)
def test_a_queues_ttl_counts_from_the_right_time(during: Times) -> None:
    rig = Rig()
    rig.queue(ttl_ms=120_000)
    rig.broker.set_times(during, rig.now)
    rig.publish()
    rig.broker.set_times(Times(), rig.now)
    rig.advance(119)
    assert rig.info().messages_ready == 1
    rig.advance(2)
    assert rig.info().messages_ready == 0


@pytest.mark.parametrize("restart", [False, True])
def test_a_delay_that_a_wrong_clock_has_passed_is_kept(restart: bool) -> None:
    rig = Rig()
    rig.queue()
    rig.broker.set_times(Times(2 * HOUR, 0), rig.now)
    rig.publish(due_ms=rig.now + HOUR)
    rig.advance(1)
    rig.broker.set_times(Times(), rig.now)
    if restart:
        rig.restart()
    assert (rig.info().messages_ready, rig.info().messages_delayed) == (0, 1)
