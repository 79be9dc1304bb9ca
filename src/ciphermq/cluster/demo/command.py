"""The implementation of ``ciphermq demo --cluster``.

There are three RabbitMQ nodes, a PostgreSQL and two servers. Sender and receiver are clients in
this process.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from ciphermq.cli.demo.report import DemoReport, ReportRow
from ciphermq.cluster.demo.run import ClusterRun

if TYPE_CHECKING:
    from rich.console import Console

    from ciphermq.cli.demo.demo import ClusterDemo


def _run(directory: Path, *, seconds: int, keep: Path | None, console: Console) -> DemoReport:
    result = ClusterRun(directory, seconds=seconds, console=console).run()
    rows = (
        ReportRow("confirmed", f"{result.confirmed:,}"),
        ReportRow("received", f"{result.received:,}"),
        ReportRow("SIGKILLs", f"{result.kills}"),
        ReportRow("duplicates dropped", f"{result.duplicates_dropped:,}"),
        ReportRow("delivered twice", f"{result.shown_twice:,}", decisive=True),
        ReportRow("lost", f"{result.lost:,}", decisive=True),
        ReportRow("longest time without a message", f"{result.longest_pause_seconds} s"),
    )
    footer = "docs/extensions/cluster.md says how to set up such a cluster"
    if keep is not None:
        footer += f"; the logs of this one are in {keep}"
    return DemoReport(result.perfect, result.as_dict(), rows, footer)


DEMO: Final[ClusterDemo] = _run
