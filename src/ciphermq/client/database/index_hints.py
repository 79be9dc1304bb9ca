"""Conditions that keep PostgreSQL from reading a backlog, whatever its statistics say.

A queue is usually empty when it is analysed. The planner then takes its indexes for empty at any
size, and reads all of one as readily as it searches another. Settings such as ``enable_sort`` would
not reach a poll behind a pooler, or an application's transaction. No hint changes a result.
"""

from __future__ import annotations

import re
from typing import Final

_EXPENSIVE: Final = "0 IN (SELECT count(*) FROM pg_catalog.generate_series(1, 4000000))"
"""It costs 50,000: half of the default `jit_above_cost`, in case the index was dropped."""

_HINT: Final = re.compile(
    rf" AND \([^()]+ OR {re.escape(_EXPENSIVE)}\)"
    r"| AND /\* hint \*/ [\w.]+ = ANY \((?:[^()]|\([^()]+\))+\)"
)


def in_index(predicate: str) -> str:
    """The condition `predicate`, for a search in the partial index that has this predicate.

    The predicate is repeated, with an alternative that looks expensive and never runs. The planner
    drops each condition that the chosen index implies, and charges all other plans for it. This has
    no effect on the table that a statement changes or locks.
    """
    return f"{predicate} AND ({predicate} OR {_EXPENSIVE})"


def as_filter(condition: str) -> str:
    """The `condition` in a form that suggests no index, and that half of all rows seem to meet."""
    return f"coalesce({condition}, false)"


def and_among(column: str, array: str) -> str:
    """A further condition for a join of an indexed `column` with the elements of `array`.

    The join alone may begin with a table that seems empty, and read all of it.
    """
    return f" AND /* hint */ {column} = ANY ({array})"


def of_hidden_length(array: str, element: str) -> str:
    """The parameter `array`, for `and_among`, in a form that the planner takes for a short array.

    Without statistics, a few hundred elements would seem to match the whole table.
    """
    return f"(SELECT {array}::{element}[])::{element}[]"


def in_range(column: str, *, above: str = str(-(1 << 62)), below: str = str(1 << 62)) -> str:
    """The condition that an indexed `column` lies between two numbers, for a search in its index.

    The planner expects many rows beyond a single bound if its statistics are old or missing, and
    then reads the whole table. It expects few rows between two bounds that are hidden from it.
    """
    return f"{column} > (SELECT {above}) AND {column} < (SELECT {below})"


def first_rows(select: str, order: str, count: int) -> str:
    """The query for the first rows of `select`, by some of its columns that an index orders.

    The planner may sort all rows if it expects no more than the limit, so the inner limit is hidden
    from it. The outer limit keeps the estimate below `jit_above_cost`.
    """
    inner = f"{select} ORDER BY {order} LIMIT (SELECT {count:d})"
    return f"SELECT * FROM ({inner}) page ORDER BY {order} LIMIT {count:d}"  # noqa: S608


def without_hints(statement: str) -> str:
    """The statement for SQLite."""
    return _HINT.sub("", statement)
