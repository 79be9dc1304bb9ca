"""Database logic as generators, which know neither a driver nor whether it is asynchronous.

::

    def claim(key: bytes) -> Operation[bool]:
        rows = yield Sql("INSERT INTO t VALUES ($1::bytea) ON CONFLICT DO NOTHING RETURNING 1", key)
        return bool(rows)

Each parameter has a cast, since some drivers send values as text. Values and results are those on
which all drivers agree: None, bool, int, float, str, bytes, and lists of one of them. No result is
a list of bytes, which psycopg2 would return as views.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from typing import Any, TypeVar

T = TypeVar("T")

Rows = list[tuple[Any, ...]]


class Sql:
    """One statement, with the values of its parameters ``$1``, ``$2`` and so on."""

    __slots__ = ("text", "values")

    def __init__(self, text: str, *values: Any) -> None:
        self.text = text
        self.values = values


Operation = Generator[Sql, Rows, T]
"""Yields statements, is sent the rows of each, and returns a result. A failed statement ends it."""


def query(text: str, *values: Any) -> Operation[Rows]:
    """An operation of one statement."""
    return (yield Sql(text, *values))


def perform(operation: Operation[T], execute: Callable[[Sql], Rows]) -> T:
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


async def perform_async(operation: Operation[T], execute: Callable[[Sql], Awaitable[Rows]]) -> T:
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
