"""No statement for a message or a poll reads through a backlog, whatever the statistics say.

A real service sends and handles messages, and PostgreSQL's ``auto_explain`` logs what each
statement has read. So a new statement is judged without being listed here.
"""

from __future__ import annotations

import asyncio
import json
import re
import threading
from contextlib import ExitStack, closing

import psycopg
import pytest

from ciphermq import Receipts
from ciphermq._common.clock import now_ms
from ciphermq.client.outbox import capacity, outcomes
from ciphermq.client.outbox.base import store_of
from ciphermq.client.outbox.order import key_blockers, key_order
from ciphermq.client.outbox.postgres import old_snapshots
from ciphermq.client.outbox.postgres.postgres_tables import TABLES, PostgresRelayDatabase
from ciphermq.client.outbox.relay import (
    follower_rows,
    monitoring,
    overdue,
    relay,
    relay_keys,
    relay_receipts,
    row_reader,
)
from ciphermq.database.connection import OwnConnection
from ciphermq.database.operations import query
from ciphermq.testing import TemporaryBroker
from support.queues.periodic_jobs import no_periodic_jobs
from support.queues.services import Order, billing_service, place
from support.sql.databases import Database, url_of
from support.sql.outboxes import AnyOutbox
from support.sql.postgres import PASSWORD, Postgres, required_binaries
from support.waiting import TIMEOUT, until

__all__ = ["no_periodic_jobs"]


pytestmark = pytest.mark.extended

WAITING = 100_000
JIT_ABOVE_COST = 100_000
MOST_ROWS = 1000
MOST_PAGES = 30
"""For each row that an index scan finds. A plan doesn't count the index entries that it skips."""

# Half of the rows are held behind one key of the route that goes on working. The others are to be
# sent to a receiver without keys, or await the receipts of an absent one.
FILL = f"""
    SET LOCAL auto_explain.log_min_duration = -1;
    CREATE TEMPORARY TABLE backlog AS SELECT n, kind, int8send(n) || int8send(n) AS id,
        (ARRAY(SELECT min(id) FROM ciphermq_outbox_route GROUP BY receivers
            ORDER BY receivers = 'billing', receivers))[kind + 1] AS route
    FROM (SELECT n, least(n * 4 / {WAITING}, 2) AS kind FROM generate_series(1, {WAITING}) n) t;
    INSERT INTO ciphermq_outbox_waiting (route, id, expires_ms, due_ms, count, unsettled, data_key,
        body, attempts, sent_ms, again_ms, receipts)
    SELECT route, id, 0, 0, 1, '\\x01', '', '', (kind = 0)::int, (kind = 0)::int * n,
        (ARRAY[1, 0, -2])[kind + 1], greatest(kind, 1) FROM backlog;
    INSERT INTO ciphermq_outbox_order SELECT route, n - {WAITING}, 1, id, 'the stuck key...'
        FROM backlog WHERE kind = 2;
    CREATE TEMPORARY VIEW past AS SELECT * FROM backlog WHERE n <= 3000;
    INSERT INTO ciphermq_outbox_failed (route, at_ms, count, code, detail, id)
        SELECT route, 2^60, 1, 'no-receipt', '', id FROM past;
    INSERT INTO ciphermq_outbox_outcome (at_ms, done, id, bits, receipt)
        SELECT 2^60, 1, id, '', id FROM past;
    INSERT INTO ciphermq_outbox_receipt SELECT id, 2^60, '' FROM past;
    INSERT INTO ciphermq_outbox_kept (added, at_ms, route, expires_ms, due_ms, first_number, count,
        receipts, id, data_key, body) SELECT n, 2^60, route, 0, 0, 0, 1, 1, id, '', '' FROM past;
    INSERT INTO ciphermq_outbox_rejected (id, route, receipt, rejected_ms, at_ms)
        SELECT id, route, id, 0, 2^60 FROM past;
    INSERT INTO ciphermq_inbox_done SELECT id, 'billing', 'billing', 0, '' FROM past;
"""
SMALLER = [f"outbox_{name}" for name in ("failed", "outcome", "receipt", "kept", "rejected")]
"""Their rows are spread over many pages: PostgreSQL is right to scan a table of a few."""
STATISTICS = {
    "of an idle table": "SELECT",
    "of dead rows only": """
        UPDATE pg_class SET reltuples = 0, relpages = 2
        WHERE relname LIKE 'ciphermq%' AND relkind IN ('r', 'i')
    """,
    "none": """
        DELETE FROM pg_statistic WHERE starelid::regclass::text LIKE 'ciphermq%';
        UPDATE pg_class SET reltuples = -(relkind = 'r')::int, relpages = (relkind = 'i')::int,
            relallvisible = 0 WHERE relname LIKE 'ciphermq%' AND relkind IN ('r', 'i')
    """,
    "of the backlog": "ANALYZE",
}


@pytest.fixture
def explaining():
    server = Postgres(required_binaries())
    settings = {"min_duration": "0", "analyze": "on", "buffers": "on", "timing": "off"}
    settings |= {"settings": "on", "format": "json"}
    server.configure(
        shared_preload_libraries="auto_explain",
        jit_above_cost="-1",
        default_statistics_target="10",
        **{f"auto_explain.log_{name}": it for name, it in settings.items()},
    )
    with server:
        yield Database.create(server)


def excesses(node):
    """The scans of a plan that have read too much."""
    name = node.get("Index Name") or node.get("Relation Name", "")
    if name.startswith("ciphermq") and node["Node Type"].endswith("Scan"):
        loops = node["Actual Loops"]
        rows = loops * (node["Actual Rows"] + node.get("Rows Removed by Filter", 0))
        pages = node["Shared Hit Blocks"] + node["Shared Read Blocks"]
        if rows > MOST_ROWS or pages > MOST_PAGES * (rows + loops):
            yield f"{node['Node Type']} of {name}: {rows} rows, {pages} pages"
    for child in node.get("Plans", ()):
        yield from excesses(child)


def faults(plan):
    yield from excesses(plan["Plan"])
    cost = plan["Plan"]["Total Cost"]
    if cost > JIT_ABOVE_COST and plan["Settings"].get("jit") != "off":
        yield f"compiled by default, at a cost of {cost}"


def plans_in(log):
    for text in re.findall(r"plan:\n(\t\{.*?\n\t\})", log, re.DOTALL):
        yield json.loads(text)


def fill(database):
    """Add the backlog, and wait for the transactions that began before its commit. Those can't see
    its rows, and so step over all of them."""
    database.execute(FILL)
    ((committed,),) = database.rows("SELECT now()")
    older = "SELECT FROM pg_stat_activity WHERE xact_start < %s"
    until(lambda: not database.rows(older, committed), "the older transactions have ended")


def set_plans(database, mode):
    database.execute(f"ALTER SYSTEM SET plan_cache_mode = {mode}")
    database.execute("SELECT pg_reload_conf()")


class Traffic:
    """A service that sends to itself, with and without a key, with a rejection and a redrive."""

    def __init__(self, admin):
        receipts = Receipts(resend_after=1, keep_payloads=True, max_attempts=None)
        self.service = billing_service(receipts=receipts)
        self._admin = admin
        self._calls = []
        self._repaired = set()

        @self.service.handler(senders="billing", batch=4)
        def handle(order: Order, db, message):
            # A rejection rolls a shared transaction back, and then this call is repeated.
            if order.id < 0 and message.id not in self._repaired:
                message.reject()
            self._calls.append(message.id)

    def run(self, while_held=lambda: None):
        place(self.service, 1, 2)
        self._wait(place(self.service, 4, 5, 6, 7, key="with followers")[-1], "done")
        first, last = place(self.service, -1, 3, key="a", on_reject="hold")
        self._wait(first, "rejected")
        while_held()
        self._repaired.add(first)
        until(lambda: self._redrive(first), "the rejected message is done")
        self._wait(last, "done")

    def _redrive(self, message_id):
        """A resent copy of an earlier message may be the only dead letter so far."""
        self._admin.redrive("dead.billing")
        return self.service.state(message_id).status == "done"

    def _wait(self, message_id, status):
        until(lambda: message_id in self._calls, "the handler is called")
        until(lambda: self.service.state(message_id).status == status, f"the message is {status}")


def check_holds(database):
    """Look for ended holds, since the relay's own check meets a hold only by chance."""
    with psycopg.connect(database.url) as db:
        db.execute("SET LOCAL auto_explain.log_min_duration = -1")
        holds = list(
            db.execute(f"SELECT seq FROM ciphermq_outbox_failed WHERE {key_blockers.IS_BLOCKER}")
        )
    with closing(OwnConnection(database.url, TABLES)) as connection:
        connection.run(key_blockers.find_ended(min(holds)[0] - 1))


def check_followers(database):
    """Read the followers of the key that has half of the backlog."""
    with psycopg.connect(database.url) as db:
        db.execute("SET LOCAL auto_explain.log_min_duration = -1")
        ((head, route),) = db.execute(
            "SELECT id, route FROM ciphermq_outbox_order WHERE state = 1 ORDER BY place LIMIT 1"
        )
    with closing(OwnConnection(database.url, TABLES)) as connection:
        assert len(connection.run(follower_rows._held_behind([head], route, 255))[head]) == 255


def until_reviewed(log):
    """The new part of the log, once it has the rarest of the relay's polls."""
    parts = []
    until(lambda: parts.append(log.read()) or "ORDER BY sent_ms" in "".join(parts[-2:]))
    return "".join(parts)


@pytest.mark.long
def test_no_statement_for_a_message_or_a_poll_reads_a_backlog(explaining, monkeypatch):
    database = explaining
    monkeypatch.setattr(capacity, "_COUNT_AFTER_MS", 10**8)  # a count is meant to read its route
    monkeypatch.setattr(overdue, "KEY_PROBES", 1)
    monkeypatch.setattr(relay, "OUTBOX_HOLD", 0.5)
    monkeypatch.setattr(relay_keys, "OUTBOX_KEY_CHECK", 0.5)
    monkeypatch.setattr(relay_receipts, "_PRUNE_INTERVAL", 1e5)
    found = {}
    with (
        TemporaryBroker() as broker,
        broker.connect_sync("billing") as admin,
        (database.server.directory / "server.log").open() as log,
    ):
        broker.connect_sync("absent").close()
        traffic = Traffic(admin)
        broker.run(traffic.service, database=database.url)
        set_plans(database, "force_generic_plan")
        traffic.run()
        database.execute("VACUUM ANALYZE")
        place(traffic.service, 0, to="absent", key="a")
        for hours in range(1, 10):  # a batch each, so that the relay opens no row behind them
            place(traffic.service, 0, to="unknown", delay=3600 * hours)
        traffic.run()  # prepared statements keep these plans for small tables
        for table in SMALLER:
            database.execute(f"ALTER TABLE ciphermq_{table} SET (fillfactor = 10)")
        fill(database)
        for statistics, statement in STATISTICS.items():
            database.execute(statement)
            for mode in ("force_generic_plan", "force_custom_plan"):
                set_plans(database, mode)
                log.read()
                traffic.run(while_held=lambda: check_holds(database))
                check_followers(database)
                plans = list(plans_in(until_reviewed(log)))
                assert any("INTO ciphermq_inbox_done" in each["Query Text"] for each in plans)
                for plan in plans:
                    for excess in faults(plan):
                        text = re.sub(r"\d{4,}", "N", plan["Query Text"])
                        found.setdefault(text, {})[f"statistics {statistics}, {mode}"] = excess
    assert not found, json.dumps(found, indent=2)


SUBSCRIBERS = ["billing", *(f"absent{number}" for number in range(31))]
WEEK_MS = 7 * 86_400_000
BOOKINGS = 1000
"""A week's messages. Each has a copy for each subscriber, and one in 30 was rejected."""

WEEK = f"""
    SET LOCAL auto_explain.log_min_duration = -1;
    CREATE TEMPORARY TABLE week ON COMMIT DROP AS
        SELECT n, route, at_ms, int8send(at_ms) || int8send(n) AS id, (n % 30 > 0)::int AS done,
            int8send(at_ms) || int8send(route) AS receipt, int8send(n / 6) AS data_key
        FROM generate_series({{first}}::bigint, {{last}}) n, generate_series(1::bigint, 32) route,
            LATERAL (SELECT {{began}} + n * {WEEK_MS // BOOKINGS} AS at_ms) t ORDER BY n;
    INSERT INTO ciphermq_outbox_order SELECT route, n, 2, id, receipt FROM week;
    INSERT INTO ciphermq_outbox_outcome (at_ms, done, id, bits, receipt)
        SELECT at_ms, done, id, '\\x01', receipt FROM week;
    INSERT INTO ciphermq_outbox_receipt SELECT receipt, at_ms, '' FROM week;
    INSERT INTO ciphermq_outbox_kept (added, at_ms, route, expires_ms, due_ms, first_number, count,
        receipts, id, data_key, body)
        SELECT n, at_ms, route, 0, 0, 0, 1, 1, id, data_key, '' FROM week;
    INSERT INTO ciphermq_outbox_kept_key SELECT DISTINCT data_key, ''::bytea FROM week
        ON CONFLICT DO NOTHING;
    INSERT INTO ciphermq_outbox_rejected (id, route, receipt, rejected_ms, at_ms)
        SELECT id, route, receipt, at_ms, at_ms FROM week WHERE done = 0;
    INSERT INTO ciphermq_outbox_failed (route, at_ms, count, code, detail, id)
        SELECT route, 0, 0, 'holds-key', '', id FROM week WHERE n = 30 AND route = 1;
"""


@pytest.mark.long
@pytest.mark.parametrize("statistics", ["four hours old", *STATISTICS])
async def test_no_periodic_statement_reads_a_weeks_messages(
    explaining, deployment, monkeypatch, statistics
):
    """These are the operations of a relay's start, of its minute and hour, and of a scrape."""
    monkeypatch.setattr(monitoring, "_COUNT_INTERVAL", 0)
    database, began = explaining, now_ms() - WEEK_MS
    with ExitStack() as stack:
        identity = deployment.load("alice")
        store = store_of(AnyOutbox(stack, database.url, identity).outbox)
        database.execute("VACUUM ANALYZE")
        database.execute(WEEK.format(first=1, last=BOOKINGS, began=began))
        four_hours = BOOKINGS // 42
        if statistics == "four hours old":
            database.execute("ANALYZE")
            later = WEEK.format(first=BOOKINGS + 1, last=BOOKINGS + four_hours, began=began)
            database.execute(later)
        else:
            database.execute(STATISTICS[statistics])
        monitor = monitoring.RelayMonitor(store)
        await monitor.metrics()  # only the first scrape counts the rejected messages

        def prune(bookings):
            return outcomes.prune(began + bookings * (WEEK_MS // BOOKINGS) + 1)

        for bookings in range(9, 30, 10):
            await asyncio.to_thread(store.write, prune(bookings))
        log = stack.enter_context((database.server.directory / "server.log").open())
        log.read()
        for operation in (
            prune(31),
            overdue.reset_future_times(now_ms() + WEEK_MS),
            row_reader._used_keys(now_ms()),
            key_blockers.find_ended(0),
            key_order.ended_unnoticed(b""),
        ):
            await asyncio.to_thread(store.write, operation)
        assert b"ciphermq_outbox_rejected_messages 0" not in await monitor.metrics()
        await monitor.close()
        plans = list(plans_in(log.read()))
    found = {plan["Query Text"]: excess for plan in plans for excess in faults(plan)}
    assert not found, json.dumps(found, indent=2)
    assert database.rows("SELECT min(place) FROM ciphermq_outbox_order") == [(30,)]
    assert database.rows("SELECT count(*) FROM ciphermq_outbox_order WHERE place < 32") == [(32,)]


def rows_read(node, table):
    own = node["Actual Loops"] * (node["Actual Rows"] + node.get("Rows Removed by Filter", 0))
    is_scan = node["Node Type"].endswith("Scan") and node.get("Relation Name") == table
    return own * is_scan + sum(rows_read(child, table) for child in node.get("Plans", ()))


@pytest.mark.long
@pytest.mark.usefixtures("no_periodic_jobs")
def test_a_receipt_searches_only_the_key_of_its_own_subscriber(explaining):
    database, bookings = explaining, 5
    service, may_handle = billing_service(), threading.Event()

    @service.handler(senders="billing", topic="orders")
    def handle(order: Order, db):
        assert may_handle.wait(TIMEOUT)

    with TemporaryBroker() as broker, (database.server.directory / "server.log").open() as log:
        broker.run(service, database=database.url)
        database.execute(WEEK.format(first=1, last=200, began=now_ms()))
        # Once it is analysed, PostgreSQL is right to scan so small a table.
        database.execute("ALTER TABLE ciphermq_outbox_waiting SET (autovacuum_enabled = off)")
        sent = place(service, *range(bookings), to=SUBSCRIBERS, topic="orders", key="a")
        until(lambda: not database.rows("SELECT FROM ciphermq_outbox_order WHERE state = 0"))
        log.read()
        may_handle.set()
        until(lambda: "billing" not in service.state(sent[-1]).owing)
        plans = list(plans_in(log.read()))
    read = sum(rows_read(plan["Plan"], "ciphermq_outbox_order") for plan in plans)
    assert bookings <= read < bookings * len(SUBSCRIBERS) / 4
    by_id = [plan["Plan"] for plan in plans if "WHERE id = ANY" in plan["Query Text"]]
    read = sum(rows_read(plan, "ciphermq_outbox_waiting") for plan in by_id)
    assert bookings <= read < bookings * len(SUBSCRIBERS) / 2


ENDED_ENTRIES = """
    TRUNCATE ciphermq_outbox_order, ciphermq_outbox_kept;
    INSERT INTO ciphermq_outbox_order SELECT 7, n, 1, int8send(n) || int8send(n), int8send(n)
        FROM generate_series(1::bigint, {entries}) n;
    INSERT INTO ciphermq_outbox_kept (added, at_ms, route, expires_ms, due_ms, first_number, count,
        receipts, id, data_key, body) SELECT place, 0, 7, 0, 0, 0, 1, 1, id, '', ''
        FROM ciphermq_outbox_order WHERE place <= 1000;
    ANALYZE ciphermq_outbox_order, ciphermq_outbox_kept;
"""


def repeated_scans(node):
    """The scans of a plan that run once for each message, and read many rows each time."""
    name = node.get("Index Name") or node.get("Relation Name", "")
    rows = node["Actual Rows"] + node.get("Rows Removed by Filter", 0)
    if name.startswith("ciphermq") and min(node["Actual Loops"], rows) >= 10:
        yield f"{node['Node Type']} of {name}: {node['Actual Loops']} times {rows} rows"
    for child in node.get("Plans", ()):
        yield from repeated_scans(child)


def test_a_receipt_for_many_messages_repeats_no_scan_for_each_message(explaining):
    """The planner's choice depends on how many ids a statement has, relative to its table's size.
    A few ids in a huge table, as in the tests above, always get an index."""
    database, found = explaining, {}
    ids = [number.to_bytes(8) * 2 for number in range(1, 1000)]
    with (
        closing(OwnConnection(database.url, TABLES)) as connection,
        (database.server.directory / "server.log").open() as log,
    ):
        connection.create_tables()
        for entries in (1000, 4000, 16_000):
            database.execute(ENDED_ENTRIES.format(entries=entries))
            for messages in (20, 50, 120, 400):
                connection.run(key_order.advance(ids[messages : 2 * messages], routes=[7]))
                plans = list(plans_in(log.read()))
                assert any("unnest" in plan["Query Text"] for plan in plans)
                if scans := [scan for plan in plans for scan in repeated_scans(plan["Plan"])]:
                    found[entries, messages] = scans
            still_open = database.rows("SELECT count(*) FROM ciphermq_outbox_order WHERE state = 1")
            assert still_open == [(entries - 590,)]
    assert not found


def test_a_read_outside_a_transaction_is_not_compiled(database):
    with closing(OwnConnection(database.url, TABLES)) as connection:
        connection.create_tables()
        connection.probe(anew=True)
        for _ in range(2):  # only the first is in a transaction
            assert connection.read(query("SHOW jit")) == [("off",)]


@pytest.mark.parametrize("statement", ["SELECT 1", "SELECT txid_current()"])
def test_a_relay_names_the_session_with_an_old_snapshot_once(
    explaining, deployment, monkeypatch, caplog, statement
):
    monkeypatch.setattr(old_snapshots, "OUTBOX_SNAPSHOT_CHECK", 0)
    monkeypatch.setattr(old_snapshots, "OUTBOX_DEAD_ROWS", 3)
    with ExitStack() as stack:
        box = AnyOutbox(stack, explaining.url, deployment.load("alice"))
        explaining.execute(
            f"CREATE ROLE relay LOGIN PASSWORD '{PASSWORD}';"
            " GRANT ALL ON ALL TABLES IN SCHEMA public TO relay"
        )
        url = url_of(explaining.name, explaining.server.port, user="relay")
        tables = stack.enter_context(closing(PostgresRelayDatabase(OwnConnection(url, TABLES))))
        later, report = (stack.enter_context(psycopg.connect(explaining.url)) for _ in "ab")
        later.isolation_level = report.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        report.execute(statement)
        tables.acquire()
        later.execute("SELECT 1")
        for _ in range(3):
            box.add(b"x")
            tables.renew()
        assert "snapshot" not in caplog.text
        with psycopg.connect(explaining.url) as db:  # its end reports the dead rows
            db.execute("DELETE FROM ciphermq_outbox_waiting")
        until(lambda: tables.renew() or "snapshot" in caplog.text)
        tables.renew()
        assert re.findall(r"session (\d+)", caplog.text) == [str(report.info.backend_pid)]
