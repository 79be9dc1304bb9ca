"""Our own connection to PostgreSQL, its address, and the version of our tables."""

from __future__ import annotations

import asyncio
import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import parse_qsl, quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.database.address import DatabaseAddress
from ciphermq.database.connection import OwnConnection
from ciphermq.database.login import PASSWORD_COMMAND
from ciphermq.database.operations import Operation, Sql, query
from ciphermq.database.schema import TableSet
from ciphermq.errors import StoreError, UsageError
from ciphermq.testing.processes import free_port
from support.sql.databases import Database, url_of
from support.sql.postgres import PASSWORD, database_link

pytestmark = pytest.mark.extended

FIRST = "CREATE TABLE ciphermq_notes (n bigint);\nCREATE INDEX ON ciphermq_notes (n);"
OLD = TableSet("notes", [FIRST], failure=StoreError)
NEW = TableSet("notes", [FIRST, "ALTER TABLE ciphermq_notes ADD m bigint"], failure=StoreError)
NOTES = "SELECT n FROM ciphermq_notes"


@pytest.fixture
def own(database: Database) -> Iterator[OwnConnection]:
    connection = OwnConnection(database.url, OLD)
    connection.create_tables()
    yield connection
    connection.close()


def test_an_operation_is_one_transaction(own: OwnConnection) -> None:
    def failing() -> Operation[None]:
        yield Sql("INSERT INTO ciphermq_notes VALUES (1)")
        raise KeyError

    with pytest.raises(KeyError):
        own.run(failing())
    own.run(query("INSERT INTO ciphermq_notes VALUES ($1::bigint)", 2))
    assert own.run(query(NOTES)) == [(2,)]


@pytest.mark.parametrize("by", ["call", "migration"])
def test_tables_are_upgraded_and_their_version_is_checked(
    own: OwnConnection, database: Database, by: str
) -> None:
    own.run(query("INSERT INTO ciphermq_notes VALUES (1)"))
    newer = OwnConnection(database.url, NEW)
    with pytest.raises(StoreError, match=r"schema_sql\(since=1\)") as raised:
        newer.run(query(NOTES))
    assert not raised.value.temporary
    newer.create_tables() if by == "call" else database.execute(NEW.sql(since=1))
    assert newer.run(query("SELECT n, m FROM ciphermq_notes")) == [(1, None)]
    with pytest.raises(StoreError, match="newer CipherMQ"):
        OwnConnection(database.url, OLD).create_tables()
    assert NEW.sql(since=2) == ""
    with pytest.raises(UsageError, match="version 3"):
        NEW.sql(since=3)


async def test_many_processes_create_the_tables_at_once(database: Database) -> None:
    connections = [OwnConnection(database.url, NEW) for _ in range(5)]
    await asyncio.gather(*(asyncio.to_thread(each.create_tables) for each in connections))
    assert database.rows("SELECT version FROM ciphermq_notes_schema") == [(1,), (2,)]


def test_a_connection_that_was_lost_between_operations_costs_no_error(
    own: OwnConnection, database: Database
) -> None:
    ((pid,),) = own.run(query("SELECT pg_backend_pid()"))
    database.execute(f"SELECT pg_terminate_backend({pid}, 120000)")
    assert own.run(query("SELECT pg_backend_pid()")) != [(pid,)]


def test_a_query_without_a_transaction_outlasts_a_lost_connection(
    own: OwnConnection, database: Database
) -> None:
    ((pid,),) = own.read(query("SELECT pg_backend_pid()"))
    database.execute(f"SELECT pg_terminate_backend({pid}, 120000)")
    assert own.read(query("SELECT pg_backend_pid()")) != [(pid,)]


@pytest.mark.parametrize(
    ("setting", "name", "value"),
    [
        ("assume_role=pg_read_all_data", "role", "pg_read_all_data"),
        (
            "options=-cdefault_transaction_isolation%3Dserializable",
            "transaction_isolation",
            "read committed",
        ),
    ],
)
def test_a_repeated_query_keeps_role_and_isolation_level(
    own: OwnConnection, database: Database, setting: str, name: str, value: str
) -> None:
    connection = OwnConnection(f"{database.url}?{setting}", OLD)
    for _ in range(2):
        assert connection.read(query("SELECT current_setting($1::text)", name)) == [(value,)]


async def test_a_server_that_stops_answering_is_a_temporary_error(
    own: OwnConnection, database: Database
) -> None:
    async with database_link(database.server.port) as link:
        loop = asyncio.get_running_loop()

        def freezing() -> Operation[None]:
            loop.call_soon_threadsafe(link.flowing.clear)
            yield Sql("SELECT pg_sleep(0.1)")

        with pytest.raises(StoreError) as raised:
            url = url_of(database.name, link.port)
            await OwnConnection(url, OLD, timeout=0.3).run_async(freezing())
    assert raised.value.temporary


def test_a_wrong_password_is_no_temporary_error_and_is_not_quoted(database: Database) -> None:
    url = database.url.replace(quote(PASSWORD, safe=""), "hunter2")
    with pytest.raises(StoreError, match="authentication") as raised:
        OwnConnection(url, OLD).run(query(NOTES))
    assert not raised.value.temporary
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("mode", ["require", "verify-full", "requier"])
def test_tls_that_is_asked_for_is_not_left_out(
    own: OwnConnection, database: Database, mode: str
) -> None:
    with pytest.raises(StoreError, match=r"(?i)ssl|certificate"):
        OwnConnection(f"{database.url}?sslmode={mode}", OLD).run(query(NOTES))


def test_a_password_comes_from_a_key_service_and_may_be_rotated(
    own: OwnConnection, database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    role, file = f"role_{secrets.token_hex(6)}", tmp_path / "password"
    database.execute(f"CREATE ROLE {role} LOGIN IN ROLE pg_read_all_data")
    monkeypatch.setenv(PASSWORD_COMMAND, f"cat '{file}'")
    url = f"postgresql://{role}@127.0.0.1:{database.server.port}/{database.name}"
    connection = OwnConnection(url, OLD)
    with pytest.raises(StoreError, match=PASSWORD_COMMAND) as raised:
        connection.run(query(NOTES))
    assert raised.value.temporary
    for password in ("first", "second"):
        file.write_text(password)
        database.execute(f"ALTER ROLE {role} PASSWORD '{password}'")
        ((pid,),) = connection.run(query("SELECT pg_backend_pid()"))
        database.execute(f"SELECT pg_terminate_backend({pid}, 120000)")


def test_a_host_that_is_down_is_skipped(own: OwnConnection, database: Database) -> None:
    url = url_of(database.name, free_port(), database.server.port)
    assert OwnConnection(url, OLD).run(query(NOTES)) == []


def test_a_forked_child_connects_anew_and_leaves_its_parents_connection(
    own: OwnConnection, database: Database
) -> None:
    program = """if True:
        import gc, os, sys
        from ciphermq.database import connection, operations, schema
        from ciphermq.errors import StoreError
        tables = schema.TableSet("notes", [""], failure=StoreError)
        own = connection.OwnConnection(os.environ["URL"], tables)
        pid = lambda: own.run(operations.query("SELECT pg_backend_pid()"))
        before = pid()
        if not os.fork():
            same = pid() == before
            own.close(), gc.collect()
            sys.exit(same)
        assert os.wait()[1] == 0 and pid() == before
    """
    environment = os.environ | {"URL": database.url}
    subprocess.run([sys.executable, "-c", program], check=True, env=environment)


# --- addresses ------------------------------------------------------------------------------------


def login(address: DatabaseAddress) -> dict[str, str]:
    return dict(parse_qsl(address.login.partition("?")[2]))


DJANGO = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "USER": "u"}
DJANGO |= {"PASSWORD": "p@ s", "HOST": "a,::1", "PORT": "5,6", "OPTIONS": {"pool": True}}


@pytest.mark.parametrize(
    "where",
    [
        "postgresql://u:p%40%20s@a:5,[::1]:6/shop",
        " postgres://u:p@ s@a:5,[::1]:6/shop?connect_timeout=3&channel_binding=prefer\n",
        "postgresql:///shop?host=a,::1&port=5,6&user=u&password=p%40%20s",
        "postgresql+psycopg://u@/shop?host=a:5&host=[::1]:6&password=p%40+s",
        "host=a,::1 port = 5,6 dbname=shop user=u password='p@ s'",
        SimpleNamespace(settings_dict=DJANGO),
    ],
)
def test_an_address_is_read_as_people_write_it(where: object) -> None:
    address = DatabaseAddress(where)
    assert address.hosts == [("a", 5), ("::1", 6)]
    assert login(address).items() >= {"user": "u", "password": "p@ s", "dbname": "shop"}.items()
    assert "p@" not in str(address)


@pytest.mark.parametrize(
    "where",
    [
        "postgresql://u:hunter2/x@a/shop",
        "postgresql://u:1?hunter2@a/shop",
        "postgresql://u:hunter2/shop",
        "mysql://u:hunter2@a/shop",
        "postgresql://u:hunter2@a:70000/shop",
        "postgresql://u:hunter2@a/shop?channel_binding=require",
        "postgresql://u:hunter2@a/shop?sslmod=require",
        "password=a hunter2",
        "hunter2.db",
        "",
        None,
    ],
)
def test_a_malformed_address_is_refused_and_not_quoted(where: object) -> None:
    with pytest.raises(UsageError) as raised:
        DatabaseAddress(where)
    assert "hunter2" not in str(raised.value)


@given(st.text(min_size=1))
def test_any_password_arrives_whole(password: str) -> None:
    escaped = password.replace("\\", "\\\\").replace("'", "\\'")
    for where in (f"postgresql://u:{quote(password, safe='')}@a/b", f"password='{escaped}' host=a"):
        assert login(DatabaseAddress(where))["password"] == password


@given(st.sampled_from(["", "postgresql://"]), st.text(":/@?&=,[]%' \\ahost1"))
def test_any_text_is_an_address_or_a_usage_error(start: str, rest: str) -> None:
    try:
        assert DatabaseAddress(start + rest).hosts
    except UsageError as error:
        assert "address" in str(error)  # noqa: PT017
