"""Where the tables are made and found, and how migrations and pipelines reach them."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from ciphermq import PostgresInbox, PostgresOutbox
from ciphermq.errors import InboxError, StoreError, UsageError
from support.queues.deployment import Deployment
from support.sql.databases import DRIVERS, Database, application

pytestmark = pytest.mark.extended

ENTRY = "INSERT INTO ciphermq_inbox_done VALUES ('', 'alice', 'bob', 0, '')"


@pytest.fixture
def second(database: Database) -> Iterator[str]:
    """The URL of a service whose own schema comes before `public`."""
    database.execute('CREATE SCHEMA "Stock"')
    yield f"{database.url}?options=-csearch_path%3D%22Stock%22,public"
    database.execute('DROP SCHEMA "Stock" CASCADE')


def tables_in(database: Database, schema: str) -> set[Any]:
    return set(database.rows("SELECT tablename FROM pg_tables WHERE schemaname = %s", schema))


def add(outbox: PostgresOutbox, url: str) -> None:
    with psycopg.connect(url) as db:
        outbox.add(db, "tea", to="bob")


@pytest.mark.parametrize("by", ["call", "migration"])
def test_only_another_identity_gets_a_second_outbox(
    database: Database, deployment: Deployment, second: str, by: str
) -> None:
    with PostgresOutbox(database.url, identity=deployment.load("alice")) as first:
        first.create_tables() if by == "call" else database.execute(first.schema_sql())
        add(first, database.url)
    with PostgresOutbox(second, identity=deployment.load("alice")) as same:
        same.create_tables()
        assert (same.promised, tables_in(database, "Stock")) == (1, set())
    with PostgresOutbox(second, identity=deployment.load("bob")) as other:
        with pytest.raises(StoreError, match="another identity"):
            add(other, second)
        other.create_tables()
        add(other, second)
        assert other.promised == 1
    assert tables_in(database, "Stock") == tables_in(database, "public")


def test_an_outbox_of_unknown_owner_is_used_with_a_warning(
    database: Database, deployment: Deployment, second: str, caplog: pytest.LogCaptureFixture
) -> None:
    database.execute(PostgresOutbox.schema_sql())
    with PostgresOutbox(second, identity=deployment.load("bob")) as outbox:
        outbox.create_tables()
    assert not tables_in(database, "Stock")
    assert "another identity" in caplog.text


def test_an_upgrade_adds_its_tables_beside_the_others(database: Database, second: str) -> None:
    database.execute(PostgresOutbox.schema_sql() + "DROP TABLE ciphermq_outbox_retained")
    with psycopg.connect(second) as db:
        db.execute(PostgresOutbox.schema_sql(since=1) + "CREATE TABLE orders ()")
    assert tables_in(database, "Stock") == {("orders",)}
    assert ("ciphermq_outbox_retained",) in tables_in(database, "public")


def test_no_new_table_hides_an_inbox(database: Database, second: str) -> None:
    database.execute(PostgresInbox.schema_sql() + ENTRY)
    with PostgresInbox(second) as inbox:
        inbox.create_tables()
    with pytest.raises(psycopg.Error, match="hide"), psycopg.connect(second) as db:
        db.execute(PostgresInbox.schema_sql())
    assert not tables_in(database, "Stock")


@pytest.mark.usefixtures("second")
def test_a_search_path_that_a_release_ignored_leaves_nothing_behind(
    database: Database, deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    database.execute(PostgresOutbox.schema_sql() + PostgresInbox.schema_sql() + ENTRY)
    outbox = PostgresOutbox(database.url, identity=deployment.load("alice"))
    add(outbox, database.url)
    monkeypatch.setenv("PGOPTIONS", '-csearch_path="Stock"')
    for store in (outbox, PostgresInbox(database.url)):
        with store, pytest.raises((InboxError, StoreError), match="in use"):
            store.create_tables()


@pytest.mark.parametrize("driver", DRIVERS)
async def test_every_driver_runs_the_migrations(database: Database, driver: str) -> None:
    """Alembic's `op.execute` gives the text to SQLAlchemy, as this does."""
    async with application(driver, database.url) as app, app.transaction():
        for kind in (PostgresOutbox, PostgresInbox):
            await app.execute(kind.schema_sql())
    assert {("ciphermq_inbox_done",), ("ciphermq_outbox_waiting",)} < tables_in(database, "public")


@pytest.mark.parametrize("how", ["split at semicolons", "pasted into Python"])
def test_a_migration_may_split_or_quote_the_text(database: Database, how: str) -> None:
    text = PostgresOutbox.schema_sql() + PostgresInbox.schema_sql()
    parts = text.split(";")[:-1] if "split" in how else [ast.literal_eval(f'"""{text}"""')]
    for statement in parts:
        database.execute(statement)
    assert {("ciphermq_inbox_done",), ("ciphermq_outbox_retained",)} < tables_in(database, "public")


@pytest.mark.parametrize("driver", ["psycopg", "psycopg-async", "django", "sqlalchemy"])
async def test_pipeline_mode_works_or_is_named(
    database: Database, deployment: Deployment, driver: str
) -> None:
    database.execute(PostgresOutbox.schema_sql())
    with PostgresOutbox(database.url, identity=deployment.load("alice"), receipts=True) as outbox:
        async with application(driver, database.url) as app, app.transaction():
            raw = app.connection.connection
            if driver == "sqlalchemy":
                raw = (await app.do(raw)).connection.driver_connection
            async with app.inside(raw.pipeline()):
                if driver == "sqlalchemy":
                    with pytest.raises(UsageError, match="pipeline"):
                        await app.call(outbox, "add", "tea", to="bob")
                else:
                    await app.call(outbox, "add", "tea", to="bob")
        assert outbox.promised == (driver != "sqlalchemy")


def test_a_pipeline_does_not_pass_for_a_transaction(
    database: Database, deployment: Deployment
) -> None:
    outbox = PostgresOutbox(database.url, identity=deployment.load("alice"))
    with psycopg.connect(database.url, autocommit=True) as db, db.pipeline():
        db.execute("SELECT 1")
        with pytest.raises(UsageError, match="autocommit"):
            outbox.add(db, "tea", to="bob")
        with (
            pytest.raises(UsageError, match="pipeline"),
            PostgresInbox(database.url).transaction(db),
        ):
            pytest.fail("the commit would be held back")
