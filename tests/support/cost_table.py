"""The file of recorded costs, and the choice of tests that fit into a budget.

A line has a name and milliseconds. An indented line is a test of the file above it, with the mean
cost of its cases, and then the shared things that it uses::

    rabbitmq-blue 20000
    tests/client/test_sending.py 200
     test_order 30
     test_order+cluster 400 rabbitmq-blue
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple
from zlib import crc32

_HEADER = (
    "# Milliseconds, written by `make costs`. tests/support/cost_table.py explains the format.\n"
)


class Cost(NamedTuple):
    ms: float
    uses: tuple[str, ...] = ()


Table = dict[str, Cost]
"""The cost of each shared thing, of each file's own fixtures, and of each test as `FILE::NAME`."""


def parse(text: str) -> Table:
    table, file = {}, ""
    for number, line in enumerate(text.splitlines(), 1):
        if line.strip() and not line.startswith("#"):
            try:
                name, ms, *uses = line.split()
                file = file if line[0].isspace() else name
                table[f"{file}::{name}" if line[0].isspace() else name] = Cost(int(ms), tuple(uses))
            except ValueError:
                raise ValueError(f"line {number} is not a name and milliseconds: {line}") from None
    return table


def format_table(table: Table) -> str:
    lines = [_HEADER]
    for key in sorted(table, key=lambda key: (".py" in key, key.partition("::"))):
        file, _, test = key.partition("::")
        name = f" {test}" if test else file
        lines.append(" ".join([name, f"{table[key].ms:.0f}", *table[key].uses]) + "\n")
    return "".join(lines)


def steadied(measured: Table, before: Table) -> Table:
    """Round each cost to one digit, or keep the former cost unless it has changed by half."""
    table = {}
    for key, (ms, uses) in measured.items():
        old = before[key].ms if key in before else None
        is_close = old is not None and max(ms, old) <= 1.5 * min(ms, old) + 10
        table[key] = Cost(old if is_close else max(1.0, float(f"{ms:.1g}")), uses)
    return table


class Candidate(NamedTuple):
    """A test function with a known cost."""

    key: str
    area: str
    cases: int


def choose(tests: Iterable[Candidate], table: Mapping[str, Cost], budget_ms: float) -> set[str]:
    """Return the keys of the tests to run: the cheapest of each area, then the cheapest of all."""
    tests = list(tests)
    shared = {
        test: [
            name for name in (test.key.partition("::")[0], *table[test.key].uses) if name in table
        ]
        for test in tests
    }
    users: Counter[str] = Counter()
    for test in tests:
        users.update(dict.fromkeys(shared[test], test.cases))

    def price(test: Candidate) -> tuple[float, int]:
        """One case's cost, with its part of the shared costs. The checksum spreads ties."""
        share = sum(table[name].ms / users[name] for name in shared[test])
        return table[test.key].ms + share, crc32(test.key.encode())

    paid: set[str] = set()

    def extra(test: Candidate) -> float:
        unpaid = sum(table[name].ms for name in shared[test] if name not in paid)
        return table[test.key].ms * test.cases + unpaid

    def spend(candidates: Iterable[Candidate], limit: float) -> float:
        spent = 0.0
        for test in candidates:
            if test.key not in paid and spent + (ms := extra(test)) <= limit:
                spent += ms
                paid.update([test.key, *shared[test]])
        return spent

    tests.sort(key=price)
    areas = defaultdict(list)
    for test in tests:
        areas[test.area].append(test)
    left = budget_ms
    for own in areas.values():
        first = spend([min(own, key=extra)], float("inf"))
        left -= first + spend(own, budget_ms / 2 / len(areas) - first)
    spend(tests, left)
    return paid & {test.key for test in tests}
