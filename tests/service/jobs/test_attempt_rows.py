"""The rows of attempts keep the bytes of 2.0.0b7, because old and new replicas share them."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from ciphermq import Service
from ciphermq.client.outbox import jobs
from ciphermq.client.receiving.settlements import DISCARD, nack, reject, release
from ciphermq.database.operations import query
from ciphermq.protocol import ids
from ciphermq.service import attempt_counts
from ciphermq.service.attempt_counts import FURTHER_COPY, CrashIsolation, MessageHistory
from ciphermq.service.postgres import attempts

pytestmark = pytest.mark.extended

NOW = 1_800_000_000_000
YEAR = 365 * 86_400_000
BASE = bytes(range(16))
JOB = ids.message_id(BASE, 0)
KEY = f"billing billing {JOB} 0000000000000001"
OLDER, COPY, NEWER = (f"{number:032x}" for number in (1, 2, 3))
LATE = 'pending ["closed", "the \\"M\\u00fcller\\" account"]'


class Rows:
    """One job's rows in a real database, at a fixed time."""

    def __init__(self, where, identity):
        self.database = Service("billing", database=where, identity=identity)._database
        self.database.open()

    def run(self, operation):
        return self.database.update_history(operation)

    def put(self, rows):
        self.run(query("DELETE FROM ciphermq_service_attempts"))
        insert = (
            "INSERT INTO ciphermq_service_attempts"
            " VALUES ($1::text, $2::int, $3::int, $4::int, $5::text, $6::bigint)"
        )
        for key, columns in rows.items():
            self.run(query(insert, key, *columns))

    def get(self):
        rows = self.run(query("SELECT * FROM ciphermq_service_attempts"))
        return {key: tuple(columns) for key, *columns in rows}

    def history(self, **options):
        carrier = SimpleNamespace(batch_id=bytes.fromhex(COPY), start=4)
        digest = (1).to_bytes(8, "big")
        origin = SimpleNamespace(digest=digest, carrier=carrier, max_tries=9, redeliveries=1)
        message = SimpleNamespace(origin=origin, sender="billing", id=JOB, index=3)
        return MessageHistory("billing", message, **options)

    def begin(self, **options):
        found = self.run(self.history(**options).begin(60, CrashIsolation()))
        return found and found.settlement

    def end(self, requested, *, is_late=False):
        return self.run(self.history().end(requested, is_late=is_late)).settlement


@pytest.fixture
def rows(where, broker, monkeypatch):
    monkeypatch.setattr(attempt_counts, "now_ms", lambda: NOW)
    made = Rows(where, broker.identity("billing"))
    yield made
    if not made.database.is_local:
        made.database._inbox.close()
        made.database._outbox().close()


RUNNING = {KEY: (2, 1, 0, COPY, NOW)}
PAUSED = {KEY: (2, 0, 0, COPY, NOW + 5000)}
DEAD = {KEY: (0, 0, 1, COPY, NOW), f"{KEY} {COPY}": (0, 0, 1, "7", NOW)}
OTHER_DEAD = {KEY: (0, 0, 1, OLDER, NOW), f"{KEY} {OLDER}": (0, 0, 1, "", NOW)}
CANCELLED = {KEY: (0, 0, 1, "cancelled", NOW + YEAR)}
REDRIVEN = {KEY: (0, 1, 0, f"{COPY} redriven", NOW)}
CLOSED = reject("closed", 'the "Müller" account')

BEGINNINGS = [
    # The rows before, the history's options, the settlement, and the rows afterwards.
    ({}, {}, None, {KEY: (0, 1, 0, COPY, NOW)}),
    ({}, {"has_key": True}, None, {KEY: (0, 1, 0, f"{COPY} key", NOW)}),
    ({KEY: (2, 0, 0, COPY, NOW)}, {}, None, RUNNING),
    (PAUSED, {}, release(5), PAUSED),
    ({KEY: (2, 0, 0, OLDER, NOW + 5000)}, {}, release(5), PAUSED),
    (
        {KEY: (2, 1, 0, f"{OLDER} due redriven", NOW + 5000)},
        {"has_key": True},
        release(5),
        {KEY: (2, 1, 0, f"{COPY} due key redriven", NOW + 5000)},
    ),
    ({KEY: (2, 0, 0, NEWER, NOW)}, {"may_discard": True}, DISCARD, {KEY: (2, 0, 0, NEWER, NOW)}),
    (CANCELLED, {}, DISCARD, CANCELLED),
    ({KEY: (0, 0, 1, LATE, NOW)}, {}, CLOSED, DEAD),
    (DEAD, {}, None, REDRIVEN),
    ({KEY: DEAD[KEY]}, {}, None, REDRIVEN),  # 2.0.0b3 stored no row for a dead letter
    (
        OTHER_DEAD,
        {"may_discard": True},
        FURTHER_COPY,
        OTHER_DEAD | {f"{KEY} {COPY}": (0, 0, 1, "7", NOW)},
    ),
]


def test_the_start_of_a_call_reads_and_writes_the_released_rows(rows):
    for before, options, settlement, after in BEGINNINGS:
        rows.put(before)
        assert (rows.begin(**options), rows.get()) == (settlement, after), before


@pytest.mark.parametrize("where", ["postgres"], indirect=True)
def test_the_shortcut_for_a_first_attempt_stores_what_begin_would_or_nothing(rows):
    expired = {"another message": (1, 0, 0, COPY, NOW - YEAR)}
    only_dead_letter = {f"{KEY} {COPY}": DEAD[f"{KEY} {COPY}"]}
    cases = [(before, options) for before, options, *_ in BEGINNINGS]
    for before, options in [*cases, (expired, {}), (only_dead_letter, {})]:
        rows.put(before)
        rows.begin(**options)
        after_begin = rows.get()
        rows.put(before)
        history = rows.history(**options)
        is_stored = rows.database.add_first_attempt(history.key, history.first_row())
        expected = (True, after_begin) if before in ({}, expired) else (False, before)
        assert (is_stored, rows.get()) == expected, before


@pytest.mark.parametrize("where", ["postgres"], indirect=True)
def test_only_one_of_two_copies_in_a_group_is_the_first_attempt(rows):
    row = rows.history().first_row()
    group = [(KEY, row), ("another message", row), (KEY, row._replace(copy=NEWER))]
    assert rows.run(attempts.add_first(group)) == [False, True, True]
    assert rows.get()[KEY] == (0, 1, 0, NEWER, NOW)


@pytest.mark.parametrize("where", ["postgres"], indirect=True)
def test_a_first_attempt_can_be_repeated_after_a_commit_whose_answer_was_lost(rows):
    row = rows.history().first_row()
    for _ in range(2):
        assert rows.run(attempts.add_first([(KEY, row)])) == [True]
    for of_another_call in (row._replace(copy=NEWER), row._replace(at_ms=NOW + 1)):
        assert rows.run(attempts.add_first([(KEY, of_another_call)])) == [False]
    assert rows.get() == {KEY: (0, 1, 0, COPY, NOW)}


def test_the_end_of_a_call_reads_and_writes_the_released_rows(rows):
    for before, requested, is_late, settlement, after in [
        (RUNNING, nack(5), False, release(5), {KEY: (3, 0, 0, COPY, NOW + 5000)}),
        (RUNNING, release(5), False, release(5), PAUSED),
        (RUNNING, CLOSED, False, CLOSED, DEAD),
        (RUNNING, CLOSED, True, CLOSED, {KEY: (0, 0, 1, LATE, NOW)}),
        (CANCELLED, nack(5), False, DISCARD, CANCELLED),
    ]:
        rows.put(before)
        assert (rows.end(requested, is_late=is_late), rows.get()) == (settlement, after), before


def test_an_operator_reads_and_writes_the_released_rows(rows):
    for columns, listed in [
        (RUNNING[KEY], [(3, None, False)]),
        (PAUSED[KEY], [(2, NOW + 5000, False)]),
        ((2, 1, 0, f"{COPY} due key", NOW + 5000), [(3, NOW + 5000, True)]),
        ((0, 0, 0, "", NOW), []),
        (DEAD[KEY], []),
        (CANCELLED[KEY], []),
    ]:
        rows.put({KEY: columns})
        found = rows.run(jobs.read_jobs(NOW))
        assert found == [jobs.JobStatus(JOB, "billing", "billing", *each) for each in listed]
    rows.put(PAUSED)
    assert rows.run(jobs.OwnJobs("billing", {1: "billing"}).stop(BASE, 1, 1, NOW)) == 1
    assert rows.get() == CANCELLED
