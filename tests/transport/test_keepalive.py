"""The heartbeats and timeouts of a connection, with simulated time."""

from __future__ import annotations

import re

import pytest

from ciphermq.errors import ConnectionLost, TransportError, WaitTimeout
from ciphermq.transport.heartbeats import Keepalive
from ciphermq.transport.options import LinkOptions

OPTIONS = LinkOptions(handshake_timeout=8, frame_timeout=16, heartbeat=4, write_stall_timeout=20)


def check(
    watch: Keepalive, until: float, *, start: float = 0, **state: object
) -> TransportError | None:
    """Tick every second until something is wrong."""
    seen = {"hello_received": True, "sent": 0, "unsent": 0} | state
    now = start
    while now < until:
        now += 1
        error = watch.check(now, **seen)  # type: ignore[arg-type]
        if error is not None:
            return error
    return None


@pytest.fixture
def watch() -> Keepalive:
    return Keepalive(OPTIONS, "the client at 1.2.3.4:5", 0.0)


def test_a_peer_that_never_greets_times_out(watch: Keepalive) -> None:
    assert check(watch, 8, hello_received=False) is None
    error = check(watch, 10, start=8, hello_received=False)
    assert isinstance(error, WaitTimeout)
    assert re.search(r"1\.2\.3\.4:5.*HELLO.* 8 s", str(error))


def test_a_silent_peer_is_pinged_and_then_disconnected(watch: Keepalive) -> None:
    asked = [now for now in range(1, 13) if watch.ping_due(now)]
    assert asked == [4, 8, 12]
    assert check(watch, 12) is None
    error = check(watch, 14, start=12)
    assert isinstance(error, ConnectionLost)
    assert "12 s" in str(error)


def test_a_peer_that_owes_answers_has_less_time(watch: Keepalive) -> None:
    asked = []
    for now in range(1, 100):
        watch.owed(now, answers=now >= 2)
        asked += [now] * watch.ping_due(now)
        error = watch.check(now, hello_received=True, sent=0, unsent=0)
        if error is not None:
            break
    assert now == 8  # 5.2 s after an answer became due, not 12 s after the peer's last frame
    assert "5.2 s" in str(error)
    assert asked == [3, 4, 5, 6, 7, 8]


def test_a_peer_that_answers_may_take_long(watch: Keepalive) -> None:
    for now in range(1, 100):
        watch.owed(now, answers=True)
        if watch.ping_due(now):
            watch.received_data(now, frames=True, mid_frame=False)
        assert watch.check(now, hello_received=True, sent=0, unsent=0) is None


def test_any_byte_is_a_sign_of_life(watch: Keepalive) -> None:
    for now in range(1, 100):
        watch.received_data(now, frames=True, mid_frame=False)
        assert watch.check(now, hello_received=True, sent=0, unsent=0) is None
        assert not watch.ping_due(now)


def test_a_frame_that_drips_in_is_cut_off(watch: Keepalive) -> None:
    errors = []
    for now in range(1, 20):
        watch.received_data(now, frames=False, mid_frame=True)
        errors.append(watch.check(now, hello_received=True, sent=0, unsent=0))
    late = [now for now, error in enumerate(errors, 1) if error is not None]
    assert late[0] == 18  # begun at 1, ended by 17
    assert "16 s" in str(errors[17])


def test_every_frame_has_its_own_time(watch: Keepalive) -> None:
    for now in range(1, 100):
        watch.received_data(now, frames=now % 15 == 0, mid_frame=True)
        assert watch.check(now, hello_received=True, sent=0, unsent=0) is None


def test_a_peer_that_reads_nothing_times_out(watch: Keepalive) -> None:
    errors = []
    for now in range(1, 24):
        watch.received_data(now, frames=True, mid_frame=False)  # it talks, but doesn't read
        errors.append(watch.check(now, hello_received=True, sent=100, unsent=5000))
    assert next(now for now, error in enumerate(errors, 1) if error is not None) == 22
    assert re.search("5000 bytes.* 20 s", str(errors[21]))


def test_a_slow_reader_is_no_dead_one(watch: Keepalive) -> None:
    for now in range(1, 100):
        watch.received_data(now, frames=True, mid_frame=False)
        assert watch.check(now, hello_received=True, sent=now // 10, unsent=10**6) is None


def test_an_empty_write_buffer_is_no_stall(watch: Keepalive) -> None:
    for now in range(1, 100):
        watch.received_data(now, frames=True, mid_frame=False)
        assert watch.check(now, hello_received=True, sent=7, unsent=0) is None


def test_paused_reading_suspends_the_timeouts(watch: Keepalive) -> None:
    watch.received_data(1, frames=False, mid_frame=True)
    watch.reading(1, on=False)
    assert check(watch, 200) is None
    assert watch.ping_due(200)  # it still says that it lives
    watch.reading(200, on=True)
    assert check(watch, 212, start=200) is None
    assert check(watch, 214, start=212) is not None


def test_a_loop_that_was_blocked_blames_no_peer(watch: Keepalive) -> None:
    assert check(watch, 5) is None
    # An hour passes without a tick: what the peer sent meanwhile was not read.
    assert watch.check(3600, hello_received=True, sent=0, unsent=0) is None
    error = check(watch, 3620, start=3600)
    assert error is not None
    assert "silent" in str(error)


def test_the_tick_is_often_enough_and_not_more() -> None:
    assert OPTIONS.tick == 1
    assert 1 <= LinkOptions().tick <= 5
