"""The result of a demo, and how it is printed."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NamedTuple


class ReportRow(NamedTuple):
    """A row of the result's table."""

    name: str
    value: str
    decisive: bool = False
    """Whether the row decides about success, and is therefore shown in green or red."""


class DemoReport(NamedTuple):
    """What a demo has measured."""

    perfect: bool
    """Whether no message was lost or delivered to the application twice."""
    values: dict[str, Any]
    """What ``--json`` prints."""
    rows: Sequence[ReportRow]
    footer: str
    """The text below the table, which suggests what to read or try next."""


def print_report(report: DemoReport, *, as_json: bool) -> None:
    """Print the report to standard output, as a table or as one JSON object."""
    from rich.console import Console
    from rich.table import Table

    if as_json:
        print(json.dumps(report.values))
        return
    table = Table(show_header=False, title="Result", title_justify="left")
    table.add_column()
    table.add_column(justify="right")
    colour = "green" if report.perfect else "red"
    for row in report.rows:
        table.add_row(row.name, f"[{colour}]{row.value}" if row.decisive else row.value)
    console = Console()
    console.print(table)
    console.print(report.footer, highlight=False, soft_wrap=True)
