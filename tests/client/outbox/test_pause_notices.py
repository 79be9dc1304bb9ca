"""A pause notice postpones a resend. It settles nothing, and hides no other message's loss."""

from __future__ import annotations

import base64

import pytest

from ciphermq import Receipts
from ciphermq._common.clock import now_ms
from ciphermq.client.outbox import paused_rows
from ciphermq.client.outbox.base import store_of
from ciphermq.client.outbox.relay import overdue
from ciphermq.client.outbox.resending import Evidence, ResendSchedule
from ciphermq.client.outbox.status import read_status
from ciphermq.crypto import receipts
from ciphermq.protocol import ids, pause_notice
from ciphermq.protocol.pause_notice import PauseNotice
from support.sql.outboxes import make_outbox
from support.waiting import until_async

pytestmark = pytest.mark.extended

__all__ = ["make_outbox"]

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
POLICY = Receipts(max_attempts=3)


def test_a_notice_has_the_documented_bytes():
    notice = PauseNotice({bytes(range(16)): 258}, reached_ms=3, is_busy=True)
    data = bytes.fromhex("01 0000000000000003 000102030405060708090a0b0c0d0e0f 0000000000000102")
    assert pause_notice.encode(notice) == base64.b64encode(data).decode()
    assert pause_notice.decode(pause_notice.encode(notice)) == notice


def test_a_malformed_or_oversized_notice_is_ignored():
    wrong = [base64.b64encode(bytes(size)).decode() for size in (*range(33), 34, 9 + 24 * 257)]
    assert {pause_notice.decode(each) for each in (*wrong, "?", "ü")} == {None}


@pytest.mark.parametrize(("seconds", "interval"), [(0.001, 0.1), (0.2, 20), (5, 60)])
def test_a_slow_search_past_paused_rows_is_repeated_less_often_until_a_loss(seconds, interval):
    schedule = ResendSchedule(POLICY, now=0)
    schedule.found_nothing(0, seconds)
    assert schedule.search_at <= 0
    schedule.has_seen_pauses = True
    schedule.found_nothing(0, seconds)
    assert schedule.search_at == pytest.approx(interval)
    assert schedule.accepts_loss(seconds)
    assert schedule.search_at <= 0


def test_one_search_that_has_waited_for_a_lock_does_not_delay_the_next():
    schedule = ResendSchedule(POLICY, now=0)
    schedule.has_seen_pauses = True
    schedule.found_nothing(0, 0.001)
    schedule.found_nothing(1, 6)
    assert schedule.search_at < 6


class SentRows:
    """An Outbox whose rows were all sent at one time, from which the tests' times count."""

    def __init__(self, stored):
        self.stored = stored
        self.store = store_of(stored.outbox)
        self.first, self.second = (ids.batch_of(stored.add(b"x")) for _ in range(2))
        self.several = ids.batch_of(stored.add_many([b"x", b"y"])[0])
        self.start = now_ms()
        sent = "UPDATE @waiting SET attempts = 1, sent_ms = ?, again_ms = ?"
        stored.sql(sent, self.start, self.start + MINUTE)
        ((self.route,),) = stored.sql("SELECT DISTINCT route FROM @waiting")

    def pause(self, base, until, *, signed=0, at=0, is_busy=False):
        notice = PauseNotice({base: self.start + until}, is_busy=is_busy)
        return self.store.write(
            paused_rows.postpone(notice, self.start + signed, [self.route], POLICY, self.start + at)
        ).news

    def resent(self, at, *, reached=None):
        """Review the rows as a relay does. Without `reached`, the receiver is silent."""
        evidence = Evidence(0, True) if reached is None else Evidence(self.start + reached, False)
        if self.store.read(
            overdue.routes_to_review({self.route: evidence}, self.start + at, POLICY)
        ):
            self.store.write(overdue.review(self.route, evidence, POLICY, self.start + at))
        return {base for (base,) in self.stored.sql("SELECT id FROM @waiting WHERE again_ms = 0")}


@pytest.fixture
def rows(make_outbox):
    return SentRows(make_outbox(receipts=POLICY))


def test_a_paused_message_is_lost_only_once_a_batch_from_after_its_pause_overtakes_it(rows):
    rows.pause(rows.first, HOUR)
    rows.pause(rows.several, HOUR)
    assert rows.resent(HOUR, reached=HOUR) == {rows.second, rows.several}
    assert rows.first not in rows.resent(DAY, reached=HOUR - 1)  # it waits behind a backlog
    assert rows.first in rows.resent(DAY, reached=HOUR + 1)


def test_the_probe_skips_a_paused_message_until_that_is_overdue(rows):
    rows.pause(rows.first, HOUR)
    assert rows.resent(HOUR) == {rows.second}
    assert rows.resent(HOUR + MINUTE) == {rows.first, rows.second}


def test_a_paused_message_does_not_fail_with_the_probe(rows):
    rows.pause(rows.first, DAY)
    rows.stored.sql("UPDATE @waiting SET attempts = 3 WHERE id = ?", rows.second)
    rows.resent(HOUR)
    assert rows.stored.sql("SELECT id FROM @waiting") == [(rows.first,)]


def test_a_pause_is_capped_at_a_day_and_a_replay_changes_nothing(rows):
    assert rows.pause(rows.first, 1000 * DAY, is_busy=True)
    assert not rows.pause(rows.first, 1000 * DAY, at=DAY, is_busy=True)
    assert not rows.pause(rows.first, 1000 * DAY, signed=999 * DAY)
    assert rows.resent(DAY + MINUTE) == {rows.first}


def test_a_punctual_retry_does_not_end_a_receivers_silence(rows):
    assert rows.pause(rows.first, HOUR)
    assert not rows.pause(rows.first, 2 * HOUR, signed=HOUR, at=HOUR)
    assert rows.pause(rows.first, 4 * HOUR, signed=3 * HOUR, at=3 * HOUR)
    assert rows.pause(rows.first, 5 * HOUR, signed=4 * HOUR, at=4 * HOUR, is_busy=True)


def test_an_emptied_broker_gets_paused_messages_at_once_despite_a_late_notice(rows):
    rows.pause(rows.first, HOUR)
    rows.store.write(overdue.use_store("another", lost=True))
    rows.pause(rows.second, HOUR)
    assert rows.resent(1) == {rows.first, rows.second, rows.several}


def test_a_pause_from_clocks_that_were_ahead_is_undone(rows):
    rows.pause(rows.first, DAY)
    rows.pause(rows.second, 100 * DAY, signed=99 * DAY, at=99 * DAY)
    rows.store.write(overdue.reset_future_times(rows.start))
    assert rows.resent(1) == {rows.second}


def test_a_paused_messages_age_counts_from_the_end_of_its_pause(rows):
    rows.stored.sql("DELETE FROM @waiting WHERE id <> ?", rows.first)
    rows.pause(rows.first, HOUR)
    ages = [rows.store.read(read_status(rows.start + at)).oldest_age for at in (HOUR, 2 * HOUR)]
    assert ages == [0, 3600]


def test_a_message_counts_as_paused_until_its_receipt_is_overdue(rows):
    def is_paused(base, at):
        return rows.store.read(paused_rows.is_paused(base, rows.route, rows.start + at))

    rows.pause(rows.first, HOUR)
    assert is_paused(rows.first, HOUR)
    assert not is_paused(rows.first, HOUR + MINUTE)
    assert not is_paused(rows.second, 0)


async def test_a_restarted_relay_paces_its_search_before_any_notice(alice, rows, monkeypatch):
    paced = []
    monkeypatch.setattr(
        ResendSchedule, "found_nothing", lambda schedule, *_: paced.append(schedule.has_seen_pauses)
    )
    rows.pause(rows.first, HOUR)
    async with alice.relay(rows.stored.outbox):
        await until_async(lambda: paced)
    assert all(paced)


async def test_only_a_messages_own_receiver_can_pause_it(alice, bob, deployment, join, make_outbox):
    deployment.add("carol")
    carol = await join("carol")
    await carol.register_key()
    stored = make_outbox(receipts=Receipts(resend_after=3600))
    sent = [stored.add(b"x") for _ in range(4)]
    stored.add(b"x", "carol")

    async def notify(message_id, *, publisher, signer, receiver):
        names = {"sender": "alice", "receiver": receiver, "queue": receiver}
        receipt = receipts.make(
            signer.identity.signer,
            **names,
            ranges=[pause_notice.NO_MESSAGE],
            reached_ms=0,
            now_ms=now_ms(),
        )
        notice = pause_notice.encode(PauseNotice({ids.batch_of(message_id): now_ms() + HOUR}))
        ((token,),) = stored.sql("SELECT token FROM @relay")
        sender = publisher.sender("alice", queue=ids.receipt_queue("alice", token))
        await sender.send(receipt, headers={pause_notice.HEADER: notice})

    def postponed():
        return stored.sql("SELECT id FROM @waiting WHERE again_ms - sent_ms > ?", HOUR)

    async with alice.relay(stored.outbox) as relay:
        await until_async(lambda: relay.confirmed == 5)
        await notify(sent[0], publisher=carol, signer=bob, receiver="bob")
        await notify(sent[1], publisher=carol, signer=carol, receiver="bob")
        await notify(sent[2], publisher=carol, signer=carol, receiver="carol")
        await notify(sent[3], publisher=bob, signer=bob, receiver="bob")
        await until_async(lambda: (ids.batch_of(sent[3]),) in postponed())
    assert len(postponed()) == 1
    assert {stored.outbox.state(each).status for each in sent} == {"sent"}
