"""Tables that are sorted in slices have the order of one plain sort."""

from __future__ import annotations

import random
from operator import itemgetter

import pytest

from ciphermq.http import paging
from ciphermq.http.paging import TableField, paged_table

FIELDS = [
    TableField("name", itemgetter(0)),
    TableField("n", itemgetter(1), "count"),
    TableField("t", itemgetter(2)),
]


@pytest.mark.parametrize("sort", ["n", "-n", "t", "-t"])
async def test_the_pages_have_every_row_once_and_in_order(
    sort: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paging, "_SLICE", 7)
    seeded = random.Random(1)
    items = [
        [f"row {at}", seeded.choice([None, 0, 1, 2.5, 10]), seeded.choice(["", "a", "B", "c"])]
        for at in range(100)
    ]
    found = []
    for page in range(1, 13):
        query = {"sort.x": sort, "page.x": str(page), "rows": "9"}
        found += (await paged_table("X", FIELDS, items, query, name="x", sort="name")).rows
    assert sorted(found, key=itemgetter(0)) == sorted(items, key=itemgetter(0))
    column, order = (1, [0, 1, 2.5, 10]) if "n" in sort else (2, ["a", "B", "c"])
    order = [*(order[::-1] if "-" in sort else order), None, ""]
    values = [row[column] for row in found]
    assert values == sorted(values, key=order.index)
