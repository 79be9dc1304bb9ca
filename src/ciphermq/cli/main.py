"""The ``ciphermq`` command: its subcommands, and the function that runs a command line.

Heavy packages are not imported here or at the top of a command's module, so that ``--help`` and
completion answer at once.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Annotated, Final

import typer

from ciphermq._common import textfile
from ciphermq.cli import audit
from ciphermq.cli.broker import (
    access_rules,
    backup,
    config,
    dead_letters,
    exchanges,
    health,
    journal,
    page,
    peek,
    queues,
    server,
    service,
    status,
    trace,
)
from ciphermq.cli.common.errors import ending
from ciphermq.cli.demo import demo
from ciphermq.cli.extensions import Command, add_command, command_of
from ciphermq.cli.identities import ca, groups, hsm, identity, init, keys
from ciphermq.cli.messages import receive, request, send
from ciphermq.version import __version__

COMMANDS: Final[Mapping[str, tuple[Command, ...]]] = {
    "Set up": (
        init.init,
        server.server,
        service.service,
        config.group,
        identity.group,
        ca.group,
        keys.group,
        groups.group,
        hsm.group,
    ),
    "Messages": (send.send, receive.receive, request.request),
    "As CipherMQ 1.x did": (command_of("v1", "sender"), command_of("v1", "receiver")),
    "Inspect and repair": (
        queues.group,
        exchanges.group,
        exchanges.bind,
        exchanges.unbind,
        queues.purge,
        peek.peek,
        dead_letters.dead,
        access_rules.group,
        status.status,
        trace.trace,
        health.health,
        page.page,
    ),
    "Keep": (
        backup.backup,
        backup.restore,
        journal.group,
        command_of("cluster", "engine"),
        audit.group,
    ),
    "Demonstration": (demo.demo,),
}
"""The commands and groups of commands under each heading of the help, in its order."""


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"ciphermq {__version__}")
        raise typer.Exit


def root(
    _version: Annotated[
        bool,
        typer.Option(
            "--version", help="Show the version and exit.", callback=_print_version, is_eager=True
        ),
    ] = False,
) -> None:
    """Options of the command itself; each subcommand has its own."""


def _make_app(only: Command | None = None) -> typer.Typer:
    made = typer.Typer(
        name="ciphermq",
        help="A message queue whose broker can't read, forge or swap messages.",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode="markdown",
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    made.callback()(root)
    for panel, commands in COMMANDS.items():
        for command in commands:
            if only in (None, command):
                add_command(made, command, panel=panel)
    return made


def _name_of(command: Command) -> str | None:
    name = command.info.name if isinstance(command, typer.Typer) else command.__name__
    return name if isinstance(name, str) else None


app = _make_app()

_BY_NAME: Final = {
    _name_of(command): command for commands in COMMANDS.values() for command in commands
}


@cache
def _parser(only: Command | None) -> Callable[..., object]:
    """Build the parser of one command, or of all. Building all takes 0.2 s."""
    return typer.main.get_command(_make_app(only))


def run(arguments: Sequence[str]) -> int:
    """Run one command line and return its exit status. Every error is printed as one line."""
    with ending("--json" in arguments) as end:
        command = _BY_NAME.get(arguments[0]) if arguments else None
        status = _parser(command)(
            args=[_with_home(word) for word in arguments],
            prog_name="ciphermq",
            standalone_mode=False,
        )
        end.status = status if isinstance(status, int) else 0
    return end.status


def _with_home(word: str) -> str:
    """Expand ``~`` in ``--option=~/path``: shells only do so at the beginning of a word."""
    option, equals, value = word.partition("=")
    if not (option.startswith("--") and value.startswith("~/")):
        return word
    return f"{option}{equals}{textfile.with_home(Path(value))}"


def main() -> None:
    """Entry point of the installed command."""
    sys.exit(run(sys.argv[1:]))
