"""Runs operations on SQLite, although their statements are written for PostgreSQL.

A statement's type decides how it runs: see the subclasses of `operations.Sql`. Its text is only
translated. Casts, index hints and ``SKIP LOCKED`` are dropped, and arrays become lists.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

from ciphermq.client.outbox import row_locks
from ciphermq.database.index_hints import without_hints
from ciphermq.database.operations import (
    KEEP_GIVEN_SEQ,
    PARAMETER,
    ArraySql,
    CountedWrite,
    FindTable,
    InsertReturningSeq,
    JoinedSql,
    Operation,
    RowLockSql,
    Rows,
    Sql,
    perform,
)
from ciphermq.database.sqlite.store import SqliteStore

_CAST: Final = re.compile(r"::\w+")
_ANY: Final = re.compile(r"= ANY \(\$(\d+)::\w+\[\]\)")
_UNNEST: Final = re.compile(r"unnest\([^)]+\) AS \w+ \(([^)]+)\)")
_ROWS_TOGETHER: Final = 100

_Bound = tuple[str, list[Any]]
"""A statement in SQLite's syntax, and the values for its ``?``."""


class Translation(NamedTuple):
    """A statement's text in SQLite's syntax."""

    text: str
    value_indexes: list[int]
    """For each ``?`` in the text, the index of its value among the original statement's values."""


def perform_on[T](store: SqliteStore, operation: Operation[T]) -> T:
    """Run each statement of `operation` on a SQLite database, and return the operation's result."""
    return perform(operation, partial(_execute, store))


def _execute(store: SqliteStore, statement: Sql) -> Rows:
    match statement:
        case JoinedSql():
            return [_execute(store, part) for part in statement.parts][-1]
        case RowLockSql():
            return []
        case FindTable():
            return store.ask("SELECT 1 FROM sqlite_master WHERE name = ?", (statement.table,))
        case ArraySql():
            for write in _bind(statement, _ROWS_TOGETHER):
                store.run(*write)
            return []
        case InsertReturningSeq():
            # SQLite reports only the last new row of a statement, so each row gets its own.
            cursors = [store.run(*insert) for insert in _bind(statement.insert, 1)]
            return [(cursor.lastrowid,) for cursor in cursors if cursor.rowcount]
        case CountedWrite():
            writes = _bind(statement.write, _ROWS_TOGETHER)
            return [(1,)] * sum(store.run(*write).rowcount for write in writes)
        case _:
            return store.execute(*_bind_values(statement))


def _bind(statement: Sql, rows_together: int) -> Iterable[_Bound]:
    """Return SQLite's statements for a write. An `ArraySql` may need several."""
    if isinstance(statement, ArraySql):
        return _bind_rows(statement, rows_together)
    return [_bind_values(statement)]


def _bind_rows(statement: ArraySql, rows_together: int) -> Iterator[_Bound]:
    """Replace ``unnest`` with ``VALUES``, and yield a statement for every `rows_together` rows."""
    before, names, after = _UNNEST.split(without_hints(statement.text).replace(KEEP_GIVEN_SEQ, ""))
    columns = ", ".join(f"column{n} AS {name}" for n, name in enumerate(names.split(","), 1))
    places = f"({', '.join('?' * len(statement.values))})"
    for start in range(0, len(statement.rows), rows_together):
        rows = statement.rows[start : start + rows_together]
        table = f"(SELECT {columns} FROM (VALUES {', '.join([places] * len(rows))}))"  # noqa: S608
        yield before + table + after, [value for row in rows for value in row]


def _bind_values(statement: Sql) -> _Bound:
    text, values = statement.text, statement.values
    if "= ANY" in text:
        text = _ANY.sub(lambda found: _among(values[int(found[1]) - 1]), text)
    text, value_indexes = translate(text)
    return text, [values[index] for index in value_indexes]


def _among(keys: Iterable[Any]) -> str:
    # Use literals, because SQLite limits the number of parameters.
    literals = (f"x'{key.hex()}'" if isinstance(key, bytes) else f"{key:d}" for key in keys)
    return f"IN ({', '.join(literals)})"


@lru_cache(maxsize=64)
def translate(text: str) -> Translation:
    """Translate the text of a statement that has no arrays.

    Parameters lose their numbers, because a value that has become a literal must not be bound.
    """
    text = without_hints(text).replace(row_locks.SKIP_LOCKED, "")
    value_indexes = [int(number) - 1 for number in PARAMETER.findall(text)]
    return Translation(PARAMETER.sub("?", _CAST.sub("", text)), value_indexes)
