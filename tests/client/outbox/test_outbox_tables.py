"""An Outbox has all its tables: SQLite creates them, and PostgreSQL names what is missing."""

from __future__ import annotations

import asyncio
import re
import secrets
import sqlite3
from contextlib import ExitStack, closing

import pytest

from ciphermq import Outbox, PostgresOutbox, Service
from ciphermq.cli.main import run
from ciphermq.client.outbox.sqlite.sqlite_tables import ADDED_TABLES
from ciphermq.errors import StoreError
from support.sql.databases import url_of
from support.sql.outboxes import AnyOutbox
from support.sql.postgres import PASSWORD

RIGHTS = "SELECT", "INSERT", "UPDATE", "DELETE"
REQUIRED = sorted(set(ADDED_TABLES) - {"ciphermq_outbox_watched"})


def definitions(file):
    with closing(sqlite3.connect(file)) as db:
        return set(db.execute("SELECT name, sql FROM sqlite_master"))


def without(file, tables):
    """Make an Outbox that has one message and lacks `tables`. Return the full definitions."""
    with Outbox(file, plaintext=True) as outbox:
        outbox.add(b"x", to="bob")
    complete = definitions(file)
    with closing(sqlite3.connect(file)) as db:
        db.executescript("".join(f"DROP TABLE {table};" for table in tables))
    return complete


@pytest.mark.parametrize("tables", [*([table] for table in ADDED_TABLES), list(ADDED_TABLES)])
def test_sqlite_creates_missing_tables_on_opening(tmp_path, tables):
    complete = without(file := tmp_path / "outbox.db", tables)
    with Outbox(file, plaintext=True) as outbox:
        assert outbox.promised == 1
    assert definitions(file) == complete


def test_sqlite_creates_missing_tables_in_an_open_transaction(tmp_path):
    complete = without(file := tmp_path / "outbox.db", ADDED_TABLES)
    with closing(sqlite3.connect(file)) as db, db:
        db.execute("BEGIN")
        Outbox(db, plaintext=True).add(b"x", to="bob")
    assert definitions(file) == complete


def test_a_service_creates_missing_tables_when_it_sends(tmp_path, deployment):
    complete = without(file := tmp_path / "shop.db", ADDED_TABLES)
    service = Service("alice", database=file, identity=deployment.identity("alice"))
    with closing(sqlite3.connect(file)) as db, db:
        service.send(db, "x", to="bob", key="a")
    assert definitions(file) >= complete


def test_a_read_only_file_without_the_tables_shows_its_status(tmp_path):
    without(file := tmp_path / "outbox.db", ADDED_TABLES)
    with closing(sqlite3.connect(f"{file.as_uri()}?mode=ro", uri=True)) as db:
        outbox = Outbox(db, plaintext=True)
        assert (outbox.status().waiting, outbox.failed()) == (1, [])


def new_role(database, rights):
    """Create the tables, and a role that may create nothing. Return its name and its URL."""
    role = f"role_{secrets.token_hex(6)}"
    database.execute(
        f"{PostgresOutbox.schema_sql()} CREATE ROLE {role} LOGIN PASSWORD $${PASSWORD}$$;"
        " REVOKE CREATE ON SCHEMA public FROM PUBLIC;"
        f" GRANT {rights} ON ALL TABLES IN SCHEMA public TO {role}"
    )
    return role, url_of(database.name, database.server.port, user=role)


def grant_in(error):
    (statement,) = re.findall(r"`(GRANT .*)`", str(error))
    return statement


@pytest.mark.extended
async def test_postgres_names_missing_tables_and_its_remedy_works(alice, bob, database):
    _, url = new_role(database, "ALL")
    kept = ["ciphermq_outbox_kept", "ciphermq_outbox_kept_key"]  # one block creates both
    for tables in (kept, *([it] for it in REQUIRED if it not in kept), REQUIRED):
        database.execute(f"DROP TABLE {', '.join(tables)}")
        named = f"lacks {', '.join(tables)}: .*since=1"
        with PostgresOutbox(url, identity=alice.identity) as outbox:
            for call in (outbox.create_tables, outbox.status):
                with pytest.raises(StoreError, match=named):
                    call()
            with pytest.raises(StoreError, match=named) as caught:
                await alice.drain(outbox)
            assert not caught.value.temporary
            database.execute(PostgresOutbox.schema_sql(since=1) + grant_in(caught.value))
            assert await alice.drain(outbox) == 0


@pytest.mark.extended
async def test_a_relay_names_a_missing_right_before_it_takes_the_lease(alice, bob, database):
    role, url = new_role(database, "ALL")
    with ExitStack() as stack:
        stored = AnyOutbox(stack, url, alice.identity)
        stored.add(b"x")
        for table in REQUIRED:
            for right in RIGHTS:
                database.execute(f"REVOKE {right} ON {table} FROM {role}")
                with pytest.raises(StoreError, match=f"{role} lacks a right on {table}:") as caught:
                    await alice.drain(stored.outbox)
                assert stored.sql("SELECT fence FROM @relay") == [(0,)]
                database.execute(grant_in(caught.value))
        assert await alice.drain(stored.outbox) == 1


@pytest.mark.extended
async def test_a_role_that_may_only_read_gets_the_status(database):
    _, url = new_role(database, "SELECT")
    for command in ("status", "failed", "rejected"):
        assert await asyncio.to_thread(run, ["outbox", command, url]) == 0
