"""An idle relay on SQLite only polls, and does a whole round when a poll finds a change."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from functools import partial

import pytest

from ciphermq import Outbox
from ciphermq.client.outbox import polling
from ciphermq.client.outbox.sqlite.sqlite_tables import SqliteRelayDatabase
from support.queues.periodic_jobs import no_periodic_jobs
from support.waiting import until_async

pytestmark = pytest.mark.extended

__all__ = ["no_periodic_jobs"]


FOREVER = 1e5


@pytest.fixture
def polls(no_periodic_jobs, monkeypatch):
    """Count the polls, and stop the rounds that an idle relay does on a timer."""
    counted = []
    poll = SqliteRelayDatabase._poll

    def count(*arguments):
        poll(*arguments)
        counted.append(None)

    monkeypatch.setattr(SqliteRelayDatabase, "_poll", count)
    monkeypatch.setattr(polling, "OUTBOX_POLL", 0.01)
    monkeypatch.setattr(polling, "OUTBOX_SLEEP", FOREVER)
    return counted


async def until_only_polling(relay, polls):
    """Wait until the relay has polled five times without a round."""
    polls_at_round = {}
    await until_async(lambda: len(polls) >= polls_at_round.setdefault(relay._round, len(polls)) + 5)


async def test_polls_find_the_rows_of_another_connection(polls, alice, bob, tmp_path):
    opened = partial(Outbox, tmp_path / "outbox.db", identity=alice.identity, receipts=True)
    with opened() as relayed, opened() as other:
        async with alice.relay(relayed) as relay:
            await until_only_polling(relay, polls)
            other.add("order", to="bob")
            await until_async(lambda: relay.confirmed == 1)
            # The first message with a key creates a table, which the poll's query doesn't read yet.
            for count, key in enumerate(("first", "second"), 2):
                await until_only_polling(relay, polls)
                other.add("order", to="bob", key=key)
                await until_async(lambda count=count: relay.confirmed == count)


async def test_the_applications_commits_cause_no_round(polls, alice, tmp_path):
    with (
        Outbox(file := tmp_path / "outbox.db", plaintext=True) as outbox,
        closing(sqlite3.connect(file)) as db,
    ):
        db.execute("CREATE TABLE visits (x)")
        async with alice.relay(outbox) as relay:
            await until_only_polling(relay, polls)
            before = relay._round
            with db:
                db.execute("INSERT INTO visits VALUES (1)")
            await until_only_polling(relay, polls)
            assert relay._round == before


async def test_an_idle_relay_still_empties_the_log(polls, alice, bob, tmp_path):
    with Outbox(tmp_path / "outbox.db", plaintext=True) as outbox:
        async with alice.relay(outbox) as relay:
            outbox.add("order", to="bob")
            await until_async(lambda: relay.confirmed == 1)
            await until_async(lambda: (tmp_path / "outbox.db-wal").stat().st_size == 0)
