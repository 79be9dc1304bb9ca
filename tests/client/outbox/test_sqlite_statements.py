"""A statement that is written for PostgreSQL gives the same rows in SQLite."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from ciphermq.client.outbox.sqlite.sqlite_statements import perform_on
from ciphermq.database.connection import OwnConnection
from ciphermq.database.operations import (
    ArraySql,
    CountedWrite,
    FindTable,
    InsertReturningSeq,
    JoinedSql,
    Operation,
    RowLockSql,
    Rows,
    Sql,
)
from ciphermq.database.schema import TableSet
from ciphermq.database.sqlite.store import SqliteStore
from ciphermq.errors import StoreError

TABLE = "CREATE TABLE ciphermq_notes (seq {} PRIMARY KEY, n bigint UNIQUE)"
INSERT = "INSERT INTO ciphermq_notes (n) VALUES ($1::bigint)"
INSERT_ALL = "INSERT INTO ciphermq_notes (n) SELECT * FROM unnest($1::bigint[]) AS t (n)"
ALL = Sql("SELECT n FROM ciphermq_notes ORDER BY seq")

Run = Callable[[Sql], Rows]


def alone(statement: Sql) -> Operation[Rows]:
    return [tuple(row) for row in (yield statement)]


@pytest.fixture
def on_sqlite(tmp_path) -> Iterator[Run]:
    schema = [TABLE.format("INTEGER")]
    store = SqliteStore(tmp_path / "notes.db", name="notes", schema=schema, failure=StoreError)

    def run(statement: Sql) -> Rows:
        with store.transaction():
            return perform_on(store, alone(statement))

    with closing(store):
        yield run


@pytest.fixture
def on_postgres(database) -> Iterator[Run]:
    tables = TableSet("notes", [TABLE.format("bigserial")], failure=StoreError)
    database.execute(tables.sql())
    with closing(OwnConnection(database.url, tables)) as connection:
        yield lambda statement: connection.run(alone(statement))


@pytest.fixture(params=["on_sqlite", "on_postgres"])
def run(request) -> Run:
    return request.getfixturevalue(request.param)


@pytest.mark.parametrize(
    "query",
    [
        "WITH t AS (SELECT $1::bigint AS n) SELECT n FROM t",
        "\n    select $1::bigint",
        "/* a comment */ SELECT $1::bigint",
        "VALUES ($1::bigint)",
    ],
)
def test_a_query_returns_its_rows_however_it_begins(run: Run, query: str) -> None:
    assert run(Sql(query, 7)) == [(7,)]


def test_a_plain_write_returns_no_rows(run: Run) -> None:
    assert run(Sql(f"WITH t AS (SELECT 1) {INSERT}", 7)) == []
    assert run(ALL) == [(7,)]


def test_a_text_that_resembles_a_special_statement_is_run_as_it_is(run: Run) -> None:
    assert run(Sql("SELECT 'unnest(' -- RETURNING seq")) == [("unnest(",)]


def test_many_rows_are_written_in_their_order(run: Run) -> None:
    rows = [(n,) for n in range(250, 0, -1)]
    assert run(ArraySql(INSERT_ALL, rows)) == []
    assert run(ALL) == rows


def test_an_insert_returns_the_seq_of_each_row(run: Run) -> None:
    assert run(InsertReturningSeq(Sql(INSERT, 7))) == [(1,)]
    update = Sql("UPDATE ciphermq_notes SET n = $1::bigint", 6)
    insert = InsertReturningSeq(ArraySql(INSERT_ALL, [(8,), (9,)]))
    assert run(JoinedSql([update, insert])) == [(2,), (3,)]
    assert run(ALL) == [(6,), (8,), (9,)]


def test_an_insert_that_adds_no_row_returns_none(run: Run) -> None:
    run(Sql(INSERT, 7))
    insert = Sql("INSERT INTO ciphermq_notes (n) SELECT $1::bigint WHERE 1 = 0", 8)
    assert run(InsertReturningSeq(insert)) == []


def test_a_counted_write_returns_a_row_for_each_change(run: Run) -> None:
    run(ArraySql(INSERT_ALL, [(7,), (8,), (9,)]))
    delete = CountedWrite(Sql("DELETE FROM ciphermq_notes WHERE n = ANY ($1::bigint[])", [7, 9]))
    assert run(delete) == [(1,), (1,)]
    assert run(delete) == []


@pytest.mark.parametrize(("table", "rows"), [("ciphermq_notes", [(1,)]), ("missing", [])])
def test_only_an_existing_table_is_found(run: Run, table: str, rows: Rows) -> None:
    assert run(FindTable(table, f"SELECT 1 WHERE to_regclass('{table}') IS NOT NULL")) == rows


def test_sqlite_skips_a_statement_that_only_locks_rows(on_sqlite: Run) -> None:
    on_sqlite(Sql(INSERT, 7))
    assert on_sqlite(RowLockSql("SELECT n FROM ciphermq_notes FOR UPDATE")) == []


@pytest.mark.parametrize(
    ("text", "verb"), [("SELECT * FROM missing", "read"), ("DELETE FROM missing", "written")]
)
def test_an_error_says_whether_sqlite_was_reading(on_sqlite: Run, text: str, verb: str) -> None:
    with pytest.raises(StoreError, match=f"can't be {verb}"):
        on_sqlite(Sql(text))
