"""SQL conditions that keep PostgreSQL from reading a whole backlog, whatever its statistics say.

A queue table is usually empty when it is analysed. The planner then assumes that its indexes are
empty, however large they grow, and may scan all of one index instead of searching another. Settings
such as ``enable_sort`` can't help, because they would not reach a poll behind a pooler, or an
application's transaction. No hint changes a query's result.
"""

from __future__ import annotations

import re
from typing import Final

_EXPENSIVE: Final = "0 IN (SELECT count(*) FROM pg_catalog.generate_series(1, 4000000))"
"""An SQL condition that makes a query plan look expensive: the planner estimates its cost at
50,000. That is only half of the default `jit_above_cost`. So even a plan that must include the
condition, for example because the preferred index was dropped, triggers no JIT compilation.
"""

_HINT: Final = re.compile(
    rf" AND \([^()]+ OR {re.escape(_EXPENSIVE)}\)"
    r"| AND /\* hint \*/ [\w.]+ = ANY \((?:[^()]|\([^()]+\))+\)"
)


def in_index(predicate: str) -> str:
    """Return `predicate` in a form that steers the planner to the partial index with that
    predicate.

    The result adds ``AND (predicate OR X)``, where X looks expensive but never runs. The planner
    drops each condition that the chosen index implies. So a plan with that index loses X, while all
    other plans are charged for it. The hint doesn't work for the table that a statement updates,
    deletes from or locks.
    """
    return f"{predicate} AND ({predicate} OR {_EXPENSIVE})"


def as_filter(condition: str) -> str:
    """Return `condition` in a form that uses no index, and that the planner expects half of all
    rows to meet.
    """
    return f"coalesce({condition}, false)"


def and_among(column: str, array: str) -> str:
    """Return a redundant condition for a join of an indexed `column` with the elements of `array`.

    Without this condition, the planner may begin the join with a table that its statistics show as
    empty, and read that whole table.
    """
    return f" AND /* hint */ {column} = ANY ({array})"


def of_hidden_length(array: str, element: str) -> str:
    """Return the parameter `array` in a form that the planner assumes to be short, for `and_among`.

    If the planner saw an array of a few hundred elements, and had no statistics, it would expect
    them to match the whole table, and read all of it.
    """
    return f"(SELECT {array}::{element}[])::{element}[]"


def in_range(column: str, *, above: str = str(-(1 << 62)), below: str = str(1 << 62)) -> str:
    """Return the condition that an indexed `column` lies between two numbers, in a form that makes
    the planner use the index.

    The planner expects many rows beyond a single bound if its statistics are old or missing, and
    then reads the whole table. It expects few rows between two bounds that are hidden from it.
    """
    return f"{column} > (SELECT {above}) AND {column} < (SELECT {below})"


def first_rows(select: str, order: str, count: int, *, suffix: str = "") -> str:
    """Return a query for the first `count` rows of `select`, in an `order` that an index provides.

    The query has the limit twice. The inner limit is a subquery, whose value the planner can't see.
    If the planner saw it, and expected no more rows than that, it might sort all rows instead of
    using the index. The outer limit is a plain number, which keeps the estimated cost below
    `jit_above_cost`. `suffix` follows the inner limit, and is meant for a locking clause.
    """
    inner = f"{select} ORDER BY {order} LIMIT (SELECT {count:d}){suffix}"
    return f"SELECT * FROM ({inner}) page ORDER BY {order} LIMIT {count:d}"  # noqa: S608


def without_hints(statement: str) -> str:
    """Remove the hints from a statement, for SQLite."""
    return _HINT.sub("", statement)
