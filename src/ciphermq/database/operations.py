"""Database logic as generators, which know neither a driver nor whether it is asynchronous.

::

    def claim(key: bytes) -> Operation[bool]:
        rows = yield Sql("INSERT INTO t VALUES ($1::bytea) ON CONFLICT DO NOTHING RETURNING 1", key)
        return bool(rows)

Each parameter has a cast, since some drivers send values as text. Values and results are those on
which all drivers agree: None, bool, int, float, str, bytes, and lists of one of them. No result is
a list of bytes, which psycopg2 would return as views.

The type checker can't see into a raw row. So a row of several columns is decoded at once, beside
its statement: by a record's `from_row`, or by a small function that runs only that statement and
returns typed values. `tests/project/test_row_decoding.py` checks this rule.

Statements are written for PostgreSQL. A statement that SQLite must run in another way says so by
its type, which is a subclass of `Sql`. PostgreSQL's drivers need only the text and the values.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Generator, Sequence
from functools import lru_cache
from typing import Any, Final

Rows = list[tuple[Any, ...]]

PARAMETER: Final = re.compile(r"\$(\d+)")

KEEP_GIVEN_SEQ: Final = " OVERRIDING SYSTEM VALUE"
"""Lets an insert give its rows' `seq`, which PostgreSQL otherwise refuses. SQLite drops it."""


class Sql:
    """One statement, with the values of its parameters ``$1``, ``$2`` and so on."""

    __slots__ = ("text", "values")

    def __init__(self, text: str, *values: Any) -> None:
        self.text = text
        self.values = values


class FindTable(Sql):
    """A query that returns a row if `table` exists, and the role has the rights that `text` checks.

    SQLite has no rights, so it only looks for the table.
    """

    __slots__ = ("table",)

    def __init__(self, table: str, text: str) -> None:
        super().__init__(text)
        self.table = table


class RowLockSql(Sql):
    """A statement that only locks rows, or limits the wait for their locks.

    SQLite has one writer at a time and no locks on rows. It skips the statement, and gives no rows.
    """

    __slots__ = ()


class ArraySql(Sql):
    """A write that gets `rows` through ``unnest``, with one array parameter for each column.

    SQLite has no arrays, and puts a list of ``VALUES`` in that place. So for SQLite, the text must
    have exactly one ``unnest(…) AS t (…)``, which takes all the parameters.
    """

    __slots__ = ("rows",)

    def __init__(self, text: str, rows: Sequence[Sequence[Any]]) -> None:
        super().__init__(text, *map(list, zip(*rows, strict=True)))
        self.rows = rows


class InsertReturningSeq(Sql):
    """An insert that returns the `seq` of each new row. SQLite before 3.35 has no ``RETURNING``.

    `insert` must add at most one row or, if it is an `ArraySql`, one for each of its rows.
    """

    __slots__ = ("insert",)

    def __init__(self, insert: Sql) -> None:
        super().__init__(f"{insert.text} RETURNING seq", *insert.values)
        self.insert = insert


class CountedWrite(Sql):
    """A write that returns the row ``(1,)`` for each row that it has changed.

    `write` must not begin with ``WITH``, because Python's `sqlite3` then counts no rows.
    """

    __slots__ = ("write",)

    def __init__(self, write: Sql) -> None:
        super().__init__(f"{write.text} RETURNING 1", *write.values)
        self.write = write


class JoinedSql(Sql):
    """Several writes combined into one PostgreSQL statement. SQLite runs the `parts` one by one."""

    __slots__ = ("parts",)

    def __init__(self, parts: Sequence[Sql]) -> None:
        text = _joined(tuple((part.text, len(part.values)) for part in parts))
        super().__init__(text, *(value for part in parts for value in part.values))
        self.parts = parts


@lru_cache(maxsize=64)
def _joined(parts: tuple[tuple[str, int], ...]) -> str:
    texts, before = [], 0
    for text, parameters in parts:
        pieces = PARAMETER.split(text)
        pieces[1::2] = (f"${int(number) + before}" for number in pieces[1::2])
        texts.append("".join(pieces))
        before += parameters
    named = ", ".join(f"part{number} AS ({text})" for number, text in enumerate(texts[:-1]))
    return f"WITH {named} {texts[-1]}" if named else texts[-1]


type Operation[T] = Generator[Sql, Rows, T]
"""A generator that yields statements, receives each statement's rows, and returns a result. A
failed statement ends the operation.
"""


def query(text: str, *values: Any) -> Operation[Rows]:
    """Run one statement as an operation, and return its rows."""
    return (yield Sql(text, *values))


def together(*writes: Sql | None) -> Operation[Rows]:
    """Run these writes as one statement, and return the rows of the last write.

    No write may read or change a row that another write changes.
    """
    parts = [each for each in writes if each is not None]
    return (yield JoinedSql(parts)) if parts else []


def for_rows(text: str, rows: Sequence[Sequence[Any]]) -> Sql | None:
    """Return a statement for `together` whose parameters are the columns of `rows`, each as an
    array. Return None if there are no rows.
    """
    return ArraySql(text, rows) if rows else None


def for_any(text: str, keys: Sequence[Any]) -> Sql | None:
    """Return a statement for `together` whose only parameter is the array `keys`. Return None if
    there are no keys.
    """
    return Sql(text, list(keys)) if keys else None


def perform[T](operation: Operation[T], execute: Callable[[Sql], Rows]) -> T:
    """Run each statement of `operation` with `execute`, and return its result."""
    try:
        statement = next(operation)
        while True:
            statement = operation.send(execute(statement))
    except StopIteration as end:
        result: T = end.value
        return result
    finally:
        operation.close()


async def perform_async[T](operation: Operation[T], execute: Callable[[Sql], Awaitable[Rows]]) -> T:
    """Run each statement of `operation` with an asynchronous `execute`, and return its result."""
    try:
        statement = next(operation)
        while True:
            statement = operation.send(await execute(statement))
    except StopIteration as end:
        result: T = end.value
        return result
    finally:
        operation.close()
