"""Sorts and pages tables that are too long to send whole.

A request chooses the order with ``sort.TABLE=COLUMN`` (or ``-COLUMN`` for descending), the page
with ``page.TABLE=NUMBER`` (from 1), and the page size with ``rows=NUMBER``. An invalid value is
ignored, so that an old bookmark still opens.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from ciphermq._common import limits
from ciphermq.http.views import Column, Kind, Paging, Table

_SLICE: Final = 1000
"""How many rows of a table are sorted before the event loop may run other work. That takes about a
millisecond.
"""


class TableField[T]:
    """A column, and the function that returns its value for an item."""

    def __init__(
        self,
        title: str,
        value: Callable[[T], Any],
        kind: Kind = "text",
        *,
        view: str = "",
        sortable: bool = True,
    ) -> None:
        """Define a column. Pass ``sortable=False`` if calling `value` for all items is slow."""
        self.column = Column(title, kind, view, sortable)
        self.value = value


class _SortOrder(NamedTuple):
    key: Callable[[Any], tuple[Any, ...]]
    descending: bool


async def paged_table[T](
    title: str,
    fields: Sequence[TableField[T]],
    items: Sequence[T],
    query: Mapping[str, str],
    *,
    name: str,
    sort: str,
    empty: str = "None.",
) -> Table:
    """Return the page of a table that `query` asks for.

    Args:
        title: The table's heading.
        fields: The table's columns. The first column breaks ties in the sort order.
        items: One item for each row of the whole table.
        query: The request's query.
        name: Identifies the table in `query`.
        sort: The order if `query` names none.
        empty: The text for a table without rows.
    """
    sortable = {field.column.title: field for field in fields if field.column.sortable}
    asked = query.get(f"sort.{name}", "")
    if asked.removeprefix("-") in sortable:
        sort = asked
    size = _number(query.get("rows"), limits.HTTP_ROWS, most=limits.HTTP_ROWS)
    page = page_number(query, name, len(items), size)
    order = _order(sortable[sort.removeprefix("-")], fields[0], descending=sort.startswith("-"))
    shown = await _select(items, order, (page - 1) * size, size)
    return Table(
        title,
        [field.column for field in fields],
        [[field.value(item) for field in fields] for item in shown],
        empty,
        total=len(items),
        paging=Paging(name, sort, page, size),
    )


def page_number(query: Mapping[str, str], name: str, total: int, size: int) -> int:
    """Return the number of the page that `query` asks for in the table `name`.

    The table has `total` rows, and `size` of them fit on a page. The result is always a valid page.
    """
    return _number(query.get(f"page.{name}"), 1, most=max(1, -(-total // size)))


def _number(text: str | None, default: int, *, most: int) -> int:
    try:
        return max(1, min(int(text or ""), most))
    except ValueError:
        return default


def _order[T](field: TableField[T], first: TableField[T], *, descending: bool) -> _SortOrder:
    """Return the order for sorting by `field`, with ties broken by the field `first`.

    Rows without a value come last in either direction, and text is compared without case.
    """
    reverse = descending and field.column.kind in ("text", "name")
    sign = -1 if descending else 1

    def key(item: T) -> tuple[Any, ...]:
        value, name = field.value(item), first.value(item)
        if value is None or value == "":
            return not reverse, 0, name
        return reverse, value.casefold() if isinstance(value, str) else sign * value, name

    return _SortOrder(key, reverse)


async def _select[T](items: Sequence[T], order: _SortOrder, skip: int, count: int) -> list[T]:
    """Return `count` items after the first `skip`, in sorted order.

    The items are sorted in slices, so that the event loop can handle messages in between.
    """
    runs = []
    for start in range(0, len(items), _SLICE):
        # Each key is paired with the item's index, so equal keys never lead to comparing items.
        keys = [
            (order.key(item), at) for at, item in enumerate(items[start : start + _SLICE], start)
        ]
        runs.append(sorted(keys, reverse=order.descending)[: skip + count])
        await asyncio.sleep(0)
    merged = heapq.merge(*runs, reverse=order.descending)
    for done in range(0, skip, _SLICE):
        for _ in islice(merged, min(_SLICE, skip - done)):
            pass
        await asyncio.sleep(0)
    return [items[at] for _, at in islice(merged, count)]
