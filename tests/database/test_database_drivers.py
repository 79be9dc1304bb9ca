"""The application's connection: every library joins, begins and fails in the same way."""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
from collections.abc import AsyncIterator

import asyncpg
import psycopg
import pytest

from ciphermq.database import failures
from ciphermq.database.application import ApplicationSide
from ciphermq.database.connection import OwnConnection
from ciphermq.database.operations import query
from ciphermq.database.schema import TableSet
from ciphermq.errors import StoreError, UsageError
from support.sql.databases import DRIVERS, Application, Database, application

pytestmark = pytest.mark.extended

TABLES = TableSet("notes", ["CREATE TABLE ciphermq_notes (n bigint UNIQUE)"], failure=StoreError)
INSERT = "INSERT INTO ciphermq_notes VALUES ($1::bigint)"

each_driver = pytest.mark.parametrize("driver", DRIVERS)


@pytest.fixture
async def app(driver: str, database: Database) -> AsyncIterator[Application]:
    database.execute(TABLES.sql())
    async with application(driver, database.url) as connected:
        yield connected


def begun(side: ApplicationSide, app: Application) -> contextlib.AbstractAsyncContextManager[None]:
    begin = side.transaction if app.blocking else side.transaction_async
    return app.inside(begin(app.connection))


def notes(database: Database) -> list[int]:
    return [n for (n,) in database.rows("SELECT n FROM ciphermq_notes ORDER BY n")]


@each_driver
async def test_values_come_back_as_they_were_sent(app: Application) -> None:
    values = (2**62, "100% é: $1 '", bytes(range(256)), True, None, 0.5, [1, 2**40], [], b"")
    casts = ("bigint", "text", "bytea", "boolean", "bigint", "float8", *["bigint[]"] * 2, "bytea")
    text = ", ".join(f"${number}::{cast}" for number, cast in enumerate(casts, 1))
    lists = "SELECT *, $1::bytea[] FROM unnest($1::bytea[], $2::text[], $3::bigint[])"
    blobs = [b"\0\\", b""]
    side = ApplicationSide(TABLES)
    async with app.transaction():
        assert await app.call(side, "run", query(f"SELECT {text}", *values)) == [values]
        rows = await app.call(side, "run", query(lists, blobs, ['a,"b', ""], [None, 7]))
        assert rows == [(b"\0\\", 'a,"b', None, blobs), (b"", "", 7, blobs)]
        assert await app.call(side, "run", query("SELECT 1 WHERE false")) == []


@each_driver
async def test_a_transaction_is_committed_when_its_block_ends_well(
    app: Application, database: Database
) -> None:
    side = ApplicationSide(TABLES)
    with pytest.raises(KeyError):
        async with begun(side, app):
            await app.call(side, "run", query(INSERT, 1))
            raise KeyError
    async with begun(side, app):
        assert await app.call(side, "run", query(INSERT, 2)) == []
        assert notes(database) == []
    assert notes(database) == [2]


@each_driver
async def test_a_transaction_is_not_begun_inside_another(app: Application) -> None:
    async with app.transaction():
        with pytest.raises(UsageError, match="another transaction"):
            async with begun(ApplicationSide(TABLES), app):
                pytest.fail("its end would not be a commit")


@each_driver
async def test_a_swallowed_error_does_not_pass_for_a_commit(
    app: Application, database: Database
) -> None:
    side = ApplicationSide(TABLES)
    with pytest.raises(UsageError, match="savepoint"):
        async with begun(side, app):
            await app.call(side, "run", query(INSERT, 1))
            with contextlib.suppress(Exception):
                await app.execute("SELECT 1 / 0")
    async with begun(side, app):
        await app.call(side, "run", query(INSERT, 2))
        with contextlib.suppress(Exception):
            async with app.transaction():
                await app.execute("SELECT 1 / 0")
    assert notes(database) == [2]


@each_driver
async def test_a_rollback_inside_the_block_does_not_pass_for_a_commit(app: Application) -> None:
    side = ApplicationSide(TABLES)
    with pytest.raises(UsageError, match="rolled back"):
        async with begun(side, app):
            await app.call(side, "run", query(INSERT, 1))
            if app.driver.startswith("sqlalchemy"):
                await app.do(app.connection.rollback)
            else:
                await app.execute("ROLLBACK")


@pytest.mark.parametrize("driver", ["psycopg", "psycopg-async"])
async def test_psycopgs_silent_rollback_does_not_pass_for_a_commit(app: Application) -> None:
    with pytest.raises(psycopg.Rollback):
        async with begun(ApplicationSide(TABLES), app):
            raise psycopg.Rollback


@each_driver
async def test_a_conflict_keeps_the_class_that_the_application_retries_on(
    app: Application, database: Database
) -> None:
    side = ApplicationSide(TABLES)
    with pytest.raises(Exception, match="concurrent update") as raised:
        async with app.transaction():
            await app.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
            await app.execute("SELECT 1")
            database.execute("INSERT INTO ciphermq_notes VALUES (1)")
            await app.call(side, "run", query(f"{INSERT} ON CONFLICT DO NOTHING", 1))
    assert not isinstance(raised.value, StoreError)
    assert failures.sqlstate(raised.value) == "40001"


@each_driver
async def test_a_connection_that_is_lost_before_the_commit_is_a_temporary_error(
    app: Application, database: Database
) -> None:
    side = ApplicationSide(TABLES)
    with pytest.raises(StoreError) as raised:
        async with begun(side, app):
            ((pid,),) = await app.call(side, "run", query("SELECT pg_backend_pid()"))
            database.execute(f"SELECT pg_terminate_backend({pid}, 120000)")
    assert raised.value.temporary


@each_driver
async def test_the_wrong_kind_of_call_is_refused(app: Application) -> None:
    side = ApplicationSide(TABLES)
    with pytest.raises(UsageError, match="_async"):
        if app.blocking:
            await side.run_async(app.connection, query(INSERT, 1))
        else:
            side.run(app.connection, query(INSERT, 1))


def test_psycopgs_factories_do_not_matter_and_nothing_is_prepared(database: Database) -> None:
    database.execute(TABLES.sql())
    side = ApplicationSide(TABLES)
    factories = {"row_factory": psycopg.rows.dict_row, "cursor_factory": psycopg.ClientCursor}
    with psycopg.connect(database.url, **factories) as connection:
        for number in range(10):
            assert side.run(connection, query("SELECT $1::int", number)) == [(number,)]
        assert side.run(connection, query("SELECT name FROM pg_prepared_statements")) == []
        with pytest.raises(UsageError, match="a Cursor is not"):
            side.run(psycopg.Cursor(connection), query("SELECT 1"))


def test_sqlalchemys_connection_and_scoped_session_join_and_its_engine_is_refused(
    database: Database,
) -> None:
    import sqlalchemy.orm

    database.execute(TABLES.sql())
    side = ApplicationSide(TABLES)
    engine = sqlalchemy.create_engine(database.url.replace(":", "+psycopg:", 1))
    with engine.begin() as connection:
        side.run(connection, query(INSERT, 1))
    session = sqlalchemy.orm.scoped_session(sqlalchemy.orm.sessionmaker(engine))
    with side.transaction(session):
        side.run(session, query(INSERT, 2))
    with pytest.raises(UsageError, match="Engine"):
        side.run(engine, query(INSERT, 3))
    engine.dispose()
    assert notes(database) == [1, 2]


async def test_a_connection_of_asyncpgs_pool_joins_and_the_pool_is_refused(
    database: Database,
) -> None:
    database.execute(TABLES.sql())
    side = ApplicationSide(TABLES)
    async with asyncpg.create_pool(database.url, min_size=1) as pool:
        async with pool.acquire() as connection, side.transaction_async(connection):
            await side.run_async(connection, query(INSERT, 1))
        with pytest.raises(UsageError, match="a Pool is not"):
            await side.run_async(pool, query(INSERT, 2))
    assert notes(database) == [1]


async def test_sqlalchemys_asynchronous_connection_joins(database: Database) -> None:
    from sqlalchemy.ext.asyncio import create_async_engine

    database.execute(TABLES.sql())
    side = ApplicationSide(TABLES)
    engine = create_async_engine(database.url.replace(":", "+asyncpg:", 1))
    async with engine.connect() as connection, side.transaction_async(connection):
        await side.run_async(connection, query(INSERT, 1))
    await engine.dispose()
    assert OwnConnection(engine, TABLES).run(query("SELECT n FROM ciphermq_notes")) == [(1,)]


@pytest.mark.parametrize("driver", ["django"])
async def test_a_transaction_begins_inside_djangos_test_case(
    app: Application, database: Database
) -> None:
    from django.test import TestCase

    class Case(TestCase):
        databases = frozenset({app.connection.alias})

    side = ApplicationSide(TABLES)
    atomics = await app.do(Case._enter_atomics)
    async with begun(side, app):
        await app.call(side, "run", query(INSERT, 1))
    await app.do(Case._rollback_atomics, atomics)
    assert notes(database) == []


def test_a_program_without_postgresql_imports_none_of_it() -> None:
    program = (
        "import sys, ciphermq.sync\n"
        "from ciphermq import Inbox, Outbox, connect\n"
        "print(*sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    wanted = r"asyncpg|psycopg|sqlalchemy|django|ciphermq\.client\.(database\.|.*postgres)"
    found = {name for name in done.stdout.split() if re.match(wanted, name)}
    # SQLite's Outbox shares the statements that these two build.
    for_sqlite_too = ("attempt_rows", "index_hints", "operations")
    assert found <= {f"ciphermq.database.{name}" for name in for_sqlite_too}


def test_a_session_does_not_hide_the_transaction_of_its_connection(database: Database) -> None:
    """The session's commit would commit nothing, and the message would be acked."""
    import sqlalchemy.orm

    database.execute(TABLES.sql())
    side = ApplicationSide(TABLES)
    engine = sqlalchemy.create_engine(database.url.replace(":", "+psycopg:", 1))
    with engine.connect() as connection, sqlalchemy.orm.Session(connection) as session:
        with side.transaction(session):
            side.run(session, query(INSERT, 1))
        connection.begin()
        with pytest.raises(UsageError, match="another transaction"), side.transaction(session):
            side.run(session, query(INSERT, 2))
    engine.dispose()
    assert notes(database) == [1]


def test_each_timeout_that_the_driver_knows_is_temporary() -> None:
    """psycopg generates its error classes from PostgreSQL's list of codes."""
    kinds = [kind for name, kind in vars(psycopg.errors).items() if name.endswith("Timeout")]
    timeouts = {kind.sqlstate: kind() for kind in kinds if kind.sqlstate}
    assert timeouts.keys() >= {"25P03", "25P04", "57P05"}
    for error in timeouts.values():
        assert failures.is_lost(error), error.sqlstate  # which implies that it is temporary


def test_each_io_error_is_temporary_except_a_name_that_is_too_long() -> None:
    """These are all codes of the class 58 in PostgreSQL 18."""
    for state in ("58000", "58030", "58P01", "58P02", "58P03"):
        error = psycopg.OperationalError()
        error.sqlstate = state
        assert failures.is_temporary(error) == (state != "58P03"), state
