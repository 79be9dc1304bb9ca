"""``ciphermq demo``: send lines through a broker, or messages through a cluster, with kills.

There are four processes, as in production: a broker, a sender with an Outbox, a receiver with an
Inbox, and this one. It kills the others with SIGKILL, starts them again, and at the end compares
the received lines with the sent ones. The other processes run as usual: this one only watches their
files and their output.

With ``--cluster`` there are three RabbitMQ nodes, a PostgreSQL and two servers. Sender and receiver
are clients in this process.
"""

from __future__ import annotations

import json
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from ciphermq.cli.common.options import JsonOption
from ciphermq.cli.common.values import DurationParser
from ciphermq.errors import UsageError

if TYPE_CHECKING:
    from rich.console import Console

    from ciphermq.cli.demo.run import DemoResult
    from ciphermq.cluster.demo.run import ClusterResult

_MESSAGES: Final = 100_000
_SECONDS: Final = 45


def demo(
    context: typer.Context,
    messages: Annotated[
        int, typer.Option("--messages", "-n", min=1, help="Lines to send, each as one message.")
    ] = _MESSAGES,
    kill: Annotated[
        bool,
        typer.Option("--kill/--no-kill", help="Kill the broker and the receiver during the demo."),
    ] = True,
    keep: Annotated[
        Path | None,
        typer.Option(
            "--keep",
            help="New directory to work in and to leave, for a look around.",
            show_default=False,
        ),
    ] = None,
    softhsm: Annotated[
        bool,
        typer.Option(
            "--softhsm",
            help="Keep the receiver's key on a token of SoftHSM, which is made for it.",
        ),
    ] = False,
    cluster: Annotated[
        bool,
        typer.Option(
            "--cluster",
            help="Send through two servers on three RabbitMQ nodes, and kill each of them.",
        ),
    ] = False,
    seconds: Annotated[
        int,
        typer.Option(
            "--seconds",
            parser=DurationParser(whole=True),
            metavar="DURATION",
            help="With --cluster: the time for kills. A server and a node are killed in any case.",
        ),
    ] = _SECONDS,
    as_json: JsonOption = False,
) -> None:
    """Send real lines through a broker that is killed on the way, and count what comes out.

    Makes a deployment of its own, runs broker, sender and receiver as processes over mutual TLS,
    and leaves nothing running. The exit status is 0 only if no line was lost or shown twice.

    `--cluster` needs RabbitMQ and PostgreSQL on this machine, and takes about a minute. It starts
    both in temporary directories, on free ports of the loopback.
    """
    _check_options(context, cluster=cluster)
    if cluster:
        _demo_of_a_cluster(keep, seconds, as_json=as_json)
        return
    from rich.console import Console

    from ciphermq.cli.demo.run import DemoRun

    with _interrupted_by_signals(), _directory(keep) as directory:
        rehearsal = DemoRun(
            directory,
            messages,
            kill=kill,
            console=Console(stderr=True, quiet=as_json),
            softhsm=softhsm,
        )
        outcome = rehearsal.run()
    if as_json:
        print(json.dumps(outcome.as_dict()))
    else:
        _show(outcome, keep, Console())
    if not outcome.perfect:
        raise typer.Exit(1)


def _check_options(context: typer.Context, *, cluster: bool) -> None:
    """Refuse an option that the chosen demo doesn't have."""
    others = {"seconds": "--seconds"}
    if cluster:
        others = {"messages": "--messages", "kill": "--kill/--no-kill", "softhsm": "--softhsm"}
    for name, option in others.items():
        source = context.get_parameter_source(name)
        if source is not None and source.name == "COMMANDLINE":
            raise UsageError(
                f"{option} is for the demo {'without' if cluster else 'with'} --cluster"
            )


def _demo_of_a_cluster(keep: Path | None, seconds: int, *, as_json: bool) -> None:
    from rich.console import Console

    from ciphermq.cluster.demo.run import ClusterRun

    with _interrupted_by_signals(), _directory(keep) as directory:
        console = Console(stderr=True, quiet=as_json)
        result = ClusterRun(directory, seconds=seconds, console=console).run()
    if as_json:
        print(json.dumps(result.as_dict()))
    else:
        _show_cluster(result, keep, Console())
    if not result.perfect:
        raise typer.Exit(1)


@contextmanager
def _directory(keep: Path | None) -> Iterator[Path]:
    if keep is not None:
        keep.mkdir(parents=True)  # a new directory: the demo overwrites nothing
        yield keep.resolve()
        return
    with tempfile.TemporaryDirectory(prefix="ciphermq-demo-") as name:
        yield Path(name)


@contextmanager
def _interrupted_by_signals() -> Iterator[None]:
    """Let SIGTERM and SIGHUP end the run like Ctrl-C. Any further signal is ignored until the
    process has ended, so that it cleans everything up."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    interrupted = False

    def interrupt(*_: object) -> None:
        nonlocal interrupted
        interrupted = True
        for number in numbers:
            signal.signal(number, signal.SIG_IGN)
        raise KeyboardInterrupt

    before = {number: signal.signal(number, interrupt) for number in numbers}
    try:
        yield
    finally:
        if not interrupted:
            for number, handler in before.items():
                signal.signal(number, handler)


def _show(outcome: DemoResult, keep: Path | None, console: Console) -> None:
    from rich.table import Table

    table = Table(show_header=False, title="Result", title_justify="left")
    table.add_column()
    table.add_column(justify="right")
    good = "green" if outcome.perfect else "red"
    for name, value in (
        ("sent", f"{outcome.sent:,}"),
        ("confirmed, on the broker's disk", f"{outcome.confirmed:,}"),
        ("received", f"{outcome.received:,}"),
        ("SIGKILLs", f"{outcome.kills}"),
        ("duplicates dropped", f"{outcome.duplicates_dropped:,}"),
        ("shown twice", f"[{good}]{outcome.shown_twice:,}"),
        ("lost", f"[{good}]{outcome.lost:,}"),
        ("checksums", f"[{good}]{'equal' if outcome.checksum_equal else 'DIFFERENT'}"),
        ("messages a second, with restarts", f"{outcome.messages_per_second:,}"),
    ):
        table.add_row(name, value)
    console.print(table)
    console.print(_where_next(keep), highlight=False, soft_wrap=True)


def _show_cluster(result: ClusterResult, keep: Path | None, console: Console) -> None:
    from rich.table import Table

    table = Table(show_header=False, title="Result", title_justify="left")
    table.add_column()
    table.add_column(justify="right")
    good = "green" if result.perfect else "red"
    for name, value in (
        ("confirmed", f"{result.confirmed:,}"),
        ("received", f"{result.received:,}"),
        ("SIGKILLs", f"{result.kills}"),
        ("duplicates dropped", f"{result.duplicates_dropped:,}"),
        ("shown twice", f"[{good}]{result.shown_twice:,}"),
        ("lost", f"[{good}]{result.lost:,}"),
        ("longest time without a message", f"{result.longest_pause_seconds} s"),
    ):
        table.add_row(name, value)
    console.print(table)
    where = "docs/guides/cluster.md says how to set up such a cluster"
    if keep is not None:
        where += f"; the logs of this one are in {keep}"
    console.print(where, highlight=False, soft_wrap=True)


def _where_next(keep: Path | None) -> str:
    if keep is None:
        return """Where to look next:
  docs/guides/getting-started.md        makes a queue of your own in ten minutes
  docs/guides/python.md                 says why nothing was lost
  ciphermq demo --keep DIR              keeps all files of the demo"""
    home = keep / "run" / "deployment"
    return f"""Everything is in {keep}. Try:
  ciphermq server --home {home} &
  ciphermq status --home {home} -i admin
  ciphermq journal stats {home / "server" / "data"}"""
