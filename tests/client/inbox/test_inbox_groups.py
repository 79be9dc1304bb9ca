"""The statements that a group of jobs shares leave the same entries as one statement for each."""

from __future__ import annotations

import random
import time
from contextlib import closing, suppress

import pytest
from msgspec.structs import replace

from ciphermq.client.inbox import sqlite_tables
from ciphermq.client.inbox.sqlite_store import DurableStore
from ciphermq.client.inbox.sqlite_tables import InboxTables
from ciphermq.client.receiving.acks import Carrier, DeliveryInfo
from ciphermq.errors import BatchTooOld, DuplicateConflict, InboxError
from ciphermq.protocol import bitmap

pytestmark = pytest.mark.extended

BATCHES = 300


def batch_id(number):
    return number.to_bytes(6, "big") + bytes(10)


def any_work(choices):
    """Return messages of a batch that may be old, resent, in a retry queue, or have a reused id."""
    number = choices.randrange(BATCHES)
    count = (1, 1, 3)[number % 3]
    carrier = Carrier(
        batch_id(1000 + number // 4), 12, b"c" * 32, number % 4 * 3, choices.random() < 0.2
    )
    origin = DeliveryInfo(
        queue=choices.choice(("billing", "billing", "retries")),
        sender=choices.choice(("shop", "shop", "bank", None)),
        batch_id=batch_id(number),
        count=count,
        digest=(b"x" if choices.random() < 0.02 else b"d") * 32,
        exchange=choices.choice(("", "", "", "orders")),
        routing_key=choices.choice(("", "billing")),
        receiver="billing",
        carrier=choices.choice((carrier, None)),
    )
    return origin, choices.choice((1 << choices.randrange(count), bitmap.full(count)))


def opened(file):
    store = DurableStore(file, name="inbox", schema=sqlite_tables.SCHEMA, failure=InboxError)
    with store.transaction():
        store.run("DELETE FROM ciphermq_inbox_forgotten")
        store.run("INSERT INTO ciphermq_inbox_forgotten VALUES (20)")
    return closing(store)


def new_messages(tables, origin):
    with suppress(BatchTooOld, DuplicateConflict):
        return bitmap.full(origin.count) & ~tables.admitted(origin)
    return 0


def entries(store):
    source = "JOIN ciphermq_inbox_source ON source = number"
    return (
        set(store.ask(f"SELECT queue, sender, batch_id, digest FROM ciphermq_inbox_done {source}")),
        set(store.ask(f"SELECT queue, sender, batch_id, done FROM ciphermq_inbox_batch {source}")),
    )


@pytest.mark.parametrize("seed", range(3))
def test_a_group_finds_and_marks_what_single_statements_do(seed, tmp_path):
    choices = random.Random(seed)
    with opened(tmp_path / "single.db") as single, opened(tmp_path / "group.db") as group:
        singly = InboxTables(single, time.time, None, lambda *_: None)
        together = InboxTables(group, time.time, None, lambda *_: None)
        for _ in range(40):
            work = [any_work(choices) for _ in range(choices.choice((1, 5, 20)))]
            origins = [origin for origin, _ in work]
            assert together.new_messages(origins) == [new_messages(singly, it) for it in origins]
            with suppress(DuplicateConflict), single.transaction():
                singly.mark_all(work)
            with suppress(DuplicateConflict), group.transaction():
                together.mark_group(work)
            assert entries(group) == entries(single)
        assert all(entries(group))


def test_an_entry_that_the_first_releases_stored_under_the_carriers_id_counts(tmp_path):
    packed, _ = any_work(random.Random(0))
    packed = replace(packed, batch_id=batch_id(500), count=3, queue="billing", exchange="")
    carrier = Carrier(batch_id(1000), 12, b"c" * 32, 3, False)
    stored = replace(packed, batch_id=carrier.batch_id, count=12, digest=carrier.digest)
    with opened(tmp_path / "inbox.db") as store:
        tables = InboxTables(store, time.time, None, lambda *_: None)
        with store.transaction():
            tables.mark(replace(stored, carrier=None), 0b101 << 3)
        origin = replace(packed, carrier=carrier)
        assert tables.new_messages([origin]) == [new_messages(tables, origin)] == [0b010]
