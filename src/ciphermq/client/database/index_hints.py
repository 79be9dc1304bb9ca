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
"""A condition that the planner estimates at a cost of 50,000. That is half of the default
`jit_above_cost`, so it triggers no compilation even if the index has been dropped.
"""

_HINT: Final = re.compile(
    rf" AND \([^()]+ OR {re.escape(_EXPENSIVE)}\)"
    r"| AND /\* hint \*/ [\w.]+ = ANY \((?:[^()]|\([^()]+\))+\)"
)


def in_index(predicate: str) -> str:
    """Return `predicate` in a form that steers the planner to the partial index with that
    predicate.

    The predicate is repeated, with an alternative that looks expensive but never runs. The planner
    drops each condition that the chosen index implies, so only the other plans are charged for the
    alternative. The hint has no effect on the table that a statement changes or locks.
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

    Without statistics, a few hundred elements would seem to match the whole table.
    """
    return f"(SELECT {array}::{element}[])::{element}[]"


def in_range(column: str, *, above: str = str(-(1 << 62)), below: str = str(1 << 62)) -> str:
    """Return the condition that an indexed `column` lies between two numbers, in a form that makes
    the planner use the index.

    The planner expects many rows beyond a single bound if its statistics are old or missing, and
    then reads the whole table. It expects few rows between two bounds that are hidden from it.
    """
    return f"{column} > (SELECT {above}) AND {column} < (SELECT {below})"


def first_rows(select: str, order: str, count: int) -> str:
    """Return a query for the first `count` rows of `select`, in an `order` that an index provides.

    The planner may sort all rows if it expects no more than the limit, so the inner limit is hidden
    from it. The outer limit keeps the estimate below `jit_above_cost`.
    """
    inner = f"{select} ORDER BY {order} LIMIT (SELECT {count:d})"
    return f"SELECT * FROM ({inner}) page ORDER BY {order} LIMIT {count:d}"  # noqa: S608


def without_hints(statement: str) -> str:
    """Remove the hints from a statement, for SQLite."""
    return _HINT.sub("", statement)
