"""After a failed batch, `send_many` neither retries the later batches nor counts them."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

import pytest

from ciphermq.errors import QueueFull, Unroutable, WaitTimeout
from ciphermq.server.sessions.publishing import PublishHandler
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

MESSAGES = [b"%03d" % number + bytes(900) for number in range(8)]


async def test_no_batch_is_stored_behind_one_that_the_broker_has_refused(alice, bob, monkeypatch):
    check = PublishHandler._check
    publishes = []

    def refuse_the_third(self, sealed):
        publishes.append(sealed)
        if len(publishes) == 3:
            raise Unroutable("the queue is missing for a moment")
        return check(self, sealed)

    monkeypatch.setattr(PublishHandler, "_check", refuse_the_third)
    progress = []
    sender = alice.sender("bob", batch_bytes=1024, window=8)
    with pytest.raises(Unroutable):
        await sender.send_many(MESSAGES, progress=progress.append)
    await sender.send_many(MESSAGES[progress[-1] :])
    async with bob.receiver(limit=len(MESSAGES), timeout=TIMEOUT) as receiver:
        assert [message.payload async for message in receiver] == MESSAGES


async def test_no_batch_is_stored_behind_one_that_a_full_queue_has_held_too_long(
    alice, bob, monkeypatch
):
    check, publisher = PublishHandler._check, alice._publisher
    is_full = True

    def refuse_while_full(self, sealed):
        nonlocal is_full
        if is_full and len(publisher._waiting) > 1:
            # The first batch's time runs out, and the queue has room a moment later.
            is_full = False
            publisher.abandon(next(iter(publisher._waiting)), QueueFull("for too long"))
            raise QueueFull("for the last time")
        if is_full:
            raise QueueFull("for now")
        return check(self, sealed)

    monkeypatch.setattr(PublishHandler, "_check", refuse_while_full)
    progress = []
    sender = alice.sender("bob", batch_bytes=1024, window=8)
    with pytest.raises(QueueFull):
        await sender.send_many(MESSAGES, progress=progress.append)
    await sender.send(b"the first in the queue")
    async with bob.receiver(limit=1, timeout=TIMEOUT) as receiver:
        assert [message.text async for message in receiver] == ["the first in the queue"]
    assert progress == []


class HeldPublisher:
    """Keeps each batch's callback, so that a test can answer the batches in any order."""

    sending = nullcontext

    def __init__(self):
        self.answers = []

    def send(self, stream, sealed, on_done, **_):
        self.answers.append(on_done)
        return on_done

    def abandon(self, on_done, error):
        on_done(error)


@pytest.mark.parametrize(
    ("answers", "raised", "counted"),
    [
        ({1: Unroutable("no"), 0: WaitTimeout("maybe")}, WaitTimeout, []),
        ({0: None, 2: None, 1: Unroutable("no")}, Unroutable, [1]),
    ],
)
async def test_the_earliest_failed_batch_decides_the_error_and_the_progress(
    alice, bob, monkeypatch, answers, raised, counted
):
    sender, publisher, progress = alice.sender("bob", batch_bytes=1024), HeldPublisher(), []
    monkeypatch.setattr(sender, "_publisher", publisher)
    sending = asyncio.create_task(sender.send_many(MESSAGES[:4], progress=progress.append))
    await until_async(lambda: len(publisher.answers) >= 3)
    for position, error in answers.items():
        publisher.answers[position](error)
    with pytest.raises(raised):
        await sending
    assert progress == counted


async def test_a_progress_callback_that_raises_leaves_no_batch_uncounted(alice, bob, monkeypatch):
    def progress(count):
        raise BrokenPipeError

    sender, publisher = alice.sender("bob", batch_bytes=1024), HeldPublisher()
    monkeypatch.setattr(sender, "_publisher", publisher)
    sending = asyncio.create_task(sender.send_many(MESSAGES[:3], ttl=600, progress=progress))
    await until_async(lambda: len(publisher.answers) == 3)
    publisher.answers[2](None)
    publisher.answers[1](None)
    with pytest.raises(BrokenPipeError):
        publisher.answers[0](None)
    assert await sending == 3
