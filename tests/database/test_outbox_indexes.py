"""An existing Outbox gets its indexes by id and route only if no send has to wait long."""

from __future__ import annotations

import re
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg
import pytest

from ciphermq.client.outbox.postgres.postgres_tables import TABLES
from ciphermq.database.connection import OwnConnection
from support.sql.databases import url_of
from support.sql.postgres import PASSWORD

pytestmark = pytest.mark.extended

PAGE = Path(__file__).resolve().parents[2] / "docs/operations/upgrading.md"
OLD = ["ciphermq_outbox_failed_by_id", "ciphermq_outbox_waiting_by_id"]
NEW = ["ciphermq_outbox_failed_by_copy", "ciphermq_outbox_waiting_by_copy"]
ADD = """
    INSERT INTO ciphermq_outbox_waiting (route, id, expires_ms, due_ms, count, unsettled, data_key,
        body, receipts) SELECT 1, int8send(n), 0, 0, 1, '', '', repeat('x', 1000)::bytea, 1
    FROM generate_series(1, {}) n
"""


def start(url):
    with closing(OwnConnection(url, TABLES)) as connection:
        connection.create_tables()


def indexes(database):
    names = "SELECT relname::text FROM pg_class WHERE relname = ANY (%s) ORDER BY 1"
    return [name for (name,) in database.rows(names, OLD + NEW)]


@contextmanager
def forbidding(database, event):
    """Refuse one kind of DDL with an event trigger, as some administrators do."""
    database.execute(
        "CREATE FUNCTION forbid() RETURNS event_trigger LANGUAGE plpgsql"
        " AS 'BEGIN RAISE EXCEPTION ''the schema is frozen''; END';"
        f" CREATE EVENT TRIGGER frozen ON {event} EXECUTE FUNCTION forbid()"
    )
    try:
        yield
    finally:
        database.execute("DROP EVENT TRIGGER frozen")


@pytest.fixture
def existing(database):
    """A database whose Outbox has the indexes of 2.0.0b5."""
    start(database.url)
    assert indexes(database) == NEW
    for old, new in zip(OLD, NEW, strict=True):
        database.execute(f"DROP INDEX {new}")
        database.execute(f"CREATE INDEX {old} ON {old.removesuffix('_by_id')} (id)")
    return database


def test_a_start_waits_for_no_sender_and_a_later_one_replaces_the_indexes(existing):
    with psycopg.connect(existing.url) as application:
        application.execute(ADD.format(1))
        start(existing.url)
        assert indexes(existing) == OLD
    for _ in range(2):
        start(existing.url)
        assert indexes(existing) == NEW


def test_a_migration_takes_no_lock_for_the_indexes(existing):
    existing.execute(TABLES.sql(since=1))
    assert indexes(existing) == OLD


def test_a_role_that_may_create_nothing_starts_with_the_old_indexes(existing):
    role = f"{existing.name}_user"
    existing.execute(
        f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}';"
        f" GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}"
    )
    start(url_of(existing.name, existing.server.port, user=role))
    assert indexes(existing) == OLD


def test_a_large_table_is_left_to_the_manuals_statements(existing):
    existing.execute(ADD.format(5000))
    start(existing.url)
    assert indexes(existing) == OLD
    with psycopg.connect(existing.url, autocommit=True) as owner:
        for statement in re.findall(r"\w+ INDEX CONCURRENTLY .*;", PAGE.read_text()):
            owner.execute(statement)
    start(existing.url)
    assert indexes(existing) == NEW


@pytest.mark.parametrize("event", ["ddl_command_start", "sql_drop"])
def test_a_database_that_forbids_the_change_starts_with_the_old_indexes(existing, event):
    with forbidding(existing, event):
        start(existing.url)
    assert indexes(existing) == OLD


def test_new_tables_are_created_without_dropping_anything(database):
    with forbidding(database, "sql_drop"):
        start(database.url)
    assert indexes(database) == NEW
