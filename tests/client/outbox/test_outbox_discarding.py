"""The commands that discard an Outbox's messages say what they can't do, and what they keep."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable

import pytest

from ciphermq import Client, Receipts
from ciphermq.cli.main import run
from support.sql.outboxes import AnyOutbox, MakeOutbox, make_outbox
from support.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.extended

__all__ = ["make_outbox"]

Command = Callable[..., Awaitable[str]]


@pytest.fixture
def command(capsys: pytest.CaptureFixture[str]) -> Command:
    async def command(name: str, stored: AnyOutbox, *words: str) -> str:
        assert await asyncio.to_thread(run, ["outbox", name, str(stored.where), *words]) == 0
        return capsys.readouterr().out

    return command


async def test_cancel_says_which_messages_the_broker_has(
    alice: Client,
    bob: Client,
    make_outbox: MakeOutbox,
    command: Command,
    caplog: pytest.LogCaptureFixture,
) -> None:
    stored = make_outbox(receipts=True)
    sent = [stored.add(b"reminder", delay=3600) for _ in range(3)]
    async with alice.relay(stored.outbox) as relay:
        await until_async(lambda: relay.confirmed == 3)
    unsent = [stored.add(b"reminder", delay=3600) for _ in range(2)]
    assert "broker" not in await command("cancel", stored, unsent[0])
    assert "broker" in await command("cancel", stored, sent[0])
    said = await command("cancel", stored, sent[1], unsent[1], "--json")
    assert json.loads(said) == {"messages": 2, "already_sent": 1}
    assert stored.outbox.cancel(sent[2]) == 1
    assert "may still arrive" in caplog.text
    late = [each.message_ids[0] for each in stored.outbox.failed() if "broker" in each.detail]
    assert late == sent


async def test_forget_failed_keeps_what_can_be_retried_unless_told_otherwise(
    alice: Client, bob: Client, make_outbox: MakeOutbox, command: Command
) -> None:
    stored = make_outbox(receipts=Receipts(resend_after=0.02, max_attempts=1))
    stored.add_many([b"1", b"2"])
    stored.outbox.cancel(stored.add(b"3"))
    async with alice.relay(stored.outbox) as relay:
        await relay.drained(TIMEOUT)
    for words, forgotten, kept in (
        (["--until", "1h ago", "--retryable"], 0, 0),
        ([], 1, 2),
        (["--retryable"], 2, 0),
    ):
        said = await command("forget-failed", stored, "--json", *words)
        assert json.loads(said) == {"messages": forgotten, "kept": kept}
    assert (stored.codes(), stored.sql("SELECT 1 FROM @retained")) == ([], [])
