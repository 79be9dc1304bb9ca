"""Prints the output of commands: JSON for programs, tables and sentences for people.

Names come from other clients, so control characters are escaped before they reach a terminal.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from ciphermq._common.escaping import printable as printable  # noqa: PLC0414 - commands take it from here
from ciphermq._common.streams import writes_utf8


def print_json(value: Any) -> None:
    """Print a value as one line of JSON on standard output; bytes as hexadecimal digits."""
    # Unbuffered, `print` would write the line feed separately. Use one write, so that another
    # process's output can't land in the middle of the line.
    sys.stdout.write(f"{json_text(value)}\n")
    sys.stdout.flush()


def json_text(value: Any) -> str:
    """Encode a value as one line of JSON that is safe to show on a terminal."""
    text = json.dumps(value, ensure_ascii=not writes_utf8(sys.stdout), default=_plain)
    # `json.dumps` escapes only ASCII's control characters, so escape the other unprintable ones
    # here.
    return text if text.isprintable() else "".join(map(_json_character, text))


def _json_character(character: str) -> str:
    if character.isprintable():
        return character
    return json.dumps(character)[1:-1]


def _plain(value: Any) -> Any:
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value).hex()
    return str(value)


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table, with numbers aligned to the right. Without rows only the header is printed.

    On a narrow terminal, cells are wrapped between words. The first column names the row, and is
    never wrapped. Users copy ids, addresses and times, so a word is never cut in two: if the table
    doesn't fit otherwise, each row is printed as a list of fields instead.
    """
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    body = [[_cell(value) for value in row] for row in rows]
    # A pipe has no width at which to wrap lines.
    console = Console(width=None if sys.stdout.isatty() else 10_000, highlight=False)
    widths = _column_widths([columns, *body], console.width)
    if body and widths is None:
        for row in body:
            print_fields(dict(zip(columns, row, strict=False)))
            print()
        return

    def wrapped(cells: Sequence[str]) -> Iterable[str]:
        return map(_wrapped, cells, widths, strict=False) if widths else cells

    table = Table(box=None, pad_edge=False, header_style="bold")
    for index, column in enumerate(wrapped(columns)):
        numeric = bool(body) and all(_is_number(row[index]) for row in body)
        table.add_column(
            column, justify="right" if numeric else "left", overflow="fold", no_wrap=not index
        )
    for row in body:
        table.add_row(*map(Text, wrapped(row)))
    console.print(table)


def _column_widths(rows: Sequence[Sequence[str]], available: int) -> list[int] | None:
    """Return the columns' widths for a table that is `available` characters wide.

    Return None if the table can't fit without breaking a word, or wrapping a cell of the first
    column.
    """
    from rich.cells import cell_len

    columns = list(zip(*rows, strict=False))
    widths = []
    for index, cells in enumerate(columns):
        unbroken = [word for cell in cells for word in cell.split()] if index else cells
        widths.append(max(map(cell_len, unbroken), default=0))
    spare = available - sum(widths) - 2 * (len(columns) - 1)
    if spare < 0:
        return None
    for index, cells in enumerate(columns):
        extra = min(max(map(cell_len, cells)) - widths[index], spare)
        widths[index] += extra
        spare -= extra
    return widths


def _wrapped(cell: str, width: int) -> str:
    if len(cell) <= width:
        return cell
    import textwrap

    return textwrap.fill(cell, max(width, 1), break_on_hyphens=False)


def print_note(note: str) -> None:
    """Print a non-empty `note` to standard error, where it doesn't disturb a script's parsing."""
    if note:
        sys.stdout.flush()
        print(printable(f"ciphermq: {note}"), file=sys.stderr)


def print_fields(fields: Mapping[str, object]) -> None:
    """Print each field on a line, as ``name  value``."""
    width = max((len(name) for name in fields), default=0)
    for name, value in fields.items():
        print(f"{printable(name):<{width}}  {_cell(value)}")


def report(sentence: str, fields: Mapping[str, Any], *, as_json: bool) -> None:
    """Print what a command did: a sentence for people, or the fields for programs."""
    if as_json:
        print_json(fields)
    else:
        print(printable(sentence))


def counted(number: int, noun: str) -> str:
    """Return the number with the noun in the right form: ``1 message``, ``2 messages``."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def warn_of_pattern(key: str) -> None:
    """Warn on standard error if a word of a routing key looks like a wildcard, but is not one."""
    for word in key.split("."):
        if word == ">" or (len(word) > 1 and ("*" in word or "#" in word)):
            said = (
                f"ciphermq: in the key {key!r}, {word!r} matches only itself. In a pattern, * is "
                "one whole word and # any number of them, with dots between words: eu.*, eu.#"
            )
            print(printable(said), file=sys.stderr)
            return


def _cell(value: object) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, bytes):
        return value.hex()
    return printable(str(value))


def _is_number(cell: str) -> bool:
    return cell.replace(".", "", 1).replace("-", "", 1).isdigit() or cell == "-"


def moment(milliseconds: int | None) -> str | None:
    """Format milliseconds since 1970 as RFC 3339 in UTC. Return None for None or 0 ("never")."""
    if not milliseconds:
        return None
    try:
        when = datetime.fromtimestamp(milliseconds / 1000, UTC)
    except ValueError, OverflowError, OSError:
        return f"{milliseconds} ms"  # out of range for a date, so show the raw number
    return when.isoformat(timespec="milliseconds").replace("+00:00", "Z")


Progress = Callable[[int, int | None], None]
"""A callback that gets the bytes done so far, and the total or None if that is unknown."""


@contextmanager
def bar(what: str, *, shown: bool = True) -> Iterator[Progress | None]:
    """Show a progress bar that counts bytes, if `shown` is true and standard error is a terminal.

    Yield the function that updates the bar, or None if there is no bar.
    """
    if not shown or not sys.stderr.isatty():
        yield None
        return
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        DownloadColumn,
        Progress,
        TextColumn,
        TimeRemainingColumn,
        TransferSpeedColumn,
    )

    with Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        DownloadColumn(),
        TransferSpeedColumn(),
        TimeRemainingColumn(),
        console=Console(stderr=True),
        transient=True,
    ) as progress:
        task = progress.add_task(what, total=None)

        def advance(done: int, total: int | None) -> None:
            progress.update(task, completed=done, total=total)

        yield advance
