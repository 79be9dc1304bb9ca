"""A service reads a rejected message's dead letter only if the access rules allow that."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from ciphermq.client.receiving import settlements
from ciphermq.server.sessions import audit_entries
from ciphermq.service.attempt_counts import FirstDeadLetter
from ciphermq.service.calls import dead_letter_check
from ciphermq.service.calls.borrowed_loop import BorrowedLoop
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


async def test_a_worker_without_the_right_keeps_its_copy_and_causes_no_refusal(
    alice, bob, monkeypatch
):
    refusals = []
    monkeypatch.setattr(audit_entries, "record_refusal", lambda *each, **_: refusals.append(each))
    monkeypatch.setattr(dead_letter_check, "_TIMEOUT", TIMEOUT)
    async with bob.receiver() as messages:
        await alice.sender("bob").send("an order")
        message = await messages.next()
        message.reject("not-yet")
    await alice.sender("bob").send("another order")  # the dead letter is on the disk by then
    (letter,) = await bob.open_dead_letters("dead.bob")
    first = FirstDeadLetter(letter["broker_id"], rejected_ms=0)
    handler = SimpleNamespace(queue="bob", timeout=120)
    for client, expected in (bob, settlements.DISCARD), (alice, None):
        check = dead_letter_check.DeadLetterCheck(client, handler, BorrowedLoop())
        assert await asyncio.to_thread(check.settlement_of, message, first) == expected
    assert refusals == []
