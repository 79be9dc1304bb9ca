"""Prints the list of queues. On a terminal, the list is shortened to fit the width."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

from ciphermq.cli.common.output import counted, print_note, print_table, printable

_Line = dict[str, Any]
"""One line of the listing: its values by the titles of their columns."""

_COUNTS: Final = {
    "ready": "messages_ready",
    "unacked": "messages_unacked",
    "delayed": "messages_delayed",
    "batches": "batches",
    "bytes": "bytes",
    "consumers": "consumers",
}
"""Maps each column's title to the field of the broker's answer that it shows."""

_DISPENSABLE: Final = ("batches", "owner", "bytes")
"""The columns that are dropped on a narrow terminal, least useful first."""

_SHORTEST_NAME: Final = 12
_GAP: Final = 2


def print_queues(queues: Sequence[Mapping[str, Any]], prefix: str) -> None:
    """Print the queues that the broker has listed for `prefix`."""
    lines = [_line(queue) for queue in queues]
    columns = ["queue", "kind", "owner", *_COUNTS]
    if not any(line["delayed"] for line in lines):
        columns.remove("delayed")
    note = ""
    if sys.stdout.isatty():
        # With a prefix such as `shop/`, the user is asking for that client's internal queues, so
        # list each one.
        lines = lines if "/" in prefix else _fold_receipt_queues(lines)
        columns, note = _fit_terminal(columns, lines)
    print_table(columns, ([line[column] for column in columns] for line in lines))
    print_note(note)


def kind_of(name: str, *, inbox: bool) -> str:
    """Return what a queue is for, in a word or two."""
    from ciphermq.protocol.ids import DEAD_PREFIX, group_owner
    from ciphermq.protocol.payload import parse_queue

    if inbox:
        return "inbox" if group_owner(name) is None else "group"
    if name.startswith(DEAD_PREFIX):
        return "dead letters"
    return "queue" if parse_queue(name) is None else "payload"


def _line(queue: Mapping[str, Any]) -> _Line:
    kind = kind_of(queue["name"], inbox=queue["inbox"])
    return {
        "queue": queue["name"],
        "kind": f"{kind} (paused)" if queue.get("paused") else kind,
        "owner": queue["owner"] or None,
        **{title: queue.get(member, 0) for title, member in _COUNTS.items()},
    }


def _fold_receipt_queues(lines: list[_Line]) -> list[_Line]:
    """Replace the lines of the queues that hold receipts with one last line of their totals.

    A paused queue keeps its own line.
    """
    from ciphermq.protocol.ids import receipt_queue_owner

    kept, folded = [], []
    for line in lines:
        if line["kind"] == "queue" and receipt_queue_owner(line["queue"]):
            folded.append(line)
        else:
            kept.append(line)
    if not folded:
        return kept
    name = f"({counted(len(folded), 'receipt queue')})"
    sums = {title: sum(line[title] for line in folded) for title in _COUNTS}
    return [*kept, {"queue": name, "kind": "internal", "owner": None, **sums}]


def _fit_terminal(columns: list[str], lines: list[_Line]) -> tuple[list[str], str]:
    """Return the columns that fit the terminal, and a note on what is missing.

    If leaving out columns is not enough, the longest names in `lines` are shortened.
    """
    from rich.cells import cell_len
    from rich.console import Console

    widths = {
        column: max(cell_len(printable(str(cell))) for cell in [column, *_cells(lines, column)])
        for column in columns
    }
    available = Console().width

    def excess() -> int:
        return sum(widths.values()) + _GAP * (len(widths) - 1) - available

    missing = []
    for column in _DISPENSABLE:
        if excess() > 0:
            del widths[column]
            missing.append(column)
    if excess() > 0:
        longest = max(widths["queue"] - excess(), _SHORTEST_NAME)
        for line in lines:
            line["queue"] = _shortened(printable(line["queue"]), longest)
        missing.append("whole names")
    note = f"--json also shows {', '.join(missing)}" if missing else ""
    return list(widths), note


def _cells(lines: list[_Line], column: str) -> list[object]:
    return [line[column] for line in lines if line[column] is not None]


def _shortened(name: str, width: int) -> str:
    """Cut the middle out of a name that is too wide, since names often differ only at one end."""
    from rich.cells import cell_len, set_cell_size

    if cell_len(name) <= width:
        return name
    start = set_cell_size(name, width // 2)
    end = set_cell_size(name[::-1], (width - 1) // 2)[::-1]
    return f"{start}…{end}"
