"""Makes PostgreSQL use one partial index, whatever its statistics say.

A queue's partial indexes are empty when an idle table is analysed. The planner then takes them for
empty at any size, and reads all of one as readily as it searches another. Settings such as
``enable_sort`` would not reach a poll behind a pooler, or an application's transaction.

So the index's predicate is repeated, with an alternative that looks expensive. The planner drops
each condition that the chosen index implies, and charges all other plans for the alternative. It
never runs, because the predicate comes first.
"""

from __future__ import annotations

import re
from typing import Final

_EXPENSIVE: Final = "0 IN (SELECT count(*) FROM pg_catalog.generate_series(1, 4000000))"
"""It costs 50,000: half of the default `jit_above_cost`, in case the index was dropped."""

_HINT: Final = re.compile(rf" AND \([^()]+ OR {re.escape(_EXPENSIVE)}\)")


def in_index(predicate: str) -> str:
    """The condition `predicate`, for a search in the partial index that has this predicate.

    It has no effect on the table that a statement changes or locks.
    """
    return f"{predicate} AND ({predicate} OR {_EXPENSIVE})"


def without_hints(statement: str) -> str:
    """The statement for another database."""
    return _HINT.sub("", statement)
