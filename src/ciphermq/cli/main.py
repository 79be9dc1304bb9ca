"""The ``ciphermq`` command: builds as much of its parser as a command line needs, and runs it."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Annotated, Final

import typer

from ciphermq._common import textfile
from ciphermq._common.streams import make_streams_lenient
from ciphermq._common.terminal import discard_unwritable_log
from ciphermq.cli import commands
from ciphermq.cli.common import help_pages
from ciphermq.cli.common.errors import ending
from ciphermq.cli.extensions import Command, add_command
from ciphermq.version import __version__

_HELP: Final = ("-h", "--help")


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


def make_app(first: str | None = None) -> typer.Typer:
    """Make the Typer application, with only the commands that the first argument, `first`, needs.

    Building all commands takes 0.2 s. They are all built only if `first` is unknown or missing.
    """
    made = typer.Typer(
        name="ciphermq",
        cls=help_pages.PlainHelpGroup,
        help="A message queue whose broker can't read, forge or swap messages.",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": list(_HELP)},
    )
    made.callback()(root)
    if first == "--version":
        return made
    for panel, names in commands.PANELS.items():
        for name in names:
            if first in _HELP:
                add_command(made, _summary(commands.load(name)), panel=panel)
            elif first == name or first not in commands.NAMES:
                add_command(made, commands.load(name), panel=panel)
    return made


def _summary(command: Command) -> Command:
    """Return a copy of the command without options and subcommands, for the help's list."""
    if isinstance(command, typer.Typer):
        named = isinstance(command.info.name, str)
        return typer.Typer(name=command.info.name, help=command.info.help) if named else command

    def summary() -> None: ...

    summary.__name__, summary.__doc__ = command.__name__, command.__doc__
    return summary


@cache
def _parser(first: str | None) -> Callable[..., object]:
    return typer.main.get_command(make_app(first))


def run(arguments: Sequence[str]) -> int:
    """Run one command line and return its exit status. Every error is printed as one line."""
    with ending("--json" in arguments) as end:
        status = _parser(arguments[0] if arguments else None)(
            args=[_expand_tilde(word) for word in arguments],
            prog_name="ciphermq",
            standalone_mode=False,
        )
        end.status = status if isinstance(status, int) else 0
    return end.status


def _expand_tilde(word: str) -> str:
    """Expand ``~`` in ``--option=~/path``: shells only do so at the beginning of a word."""
    option, equals, value = word.partition("=")
    if not (option.startswith("--") and value.startswith(("~/", f"~{os.sep}"))):
        return word
    return f"{option}{equals}{textfile.with_home(Path(value))}"


def main() -> None:
    """Entry point of the installed command."""
    make_streams_lenient()
    with ExitStack() as stack:
        if sys.argv[1:2] == ["run"]:
            from ciphermq.cli.common.forced_exit import forcing_exit_if_hung

            stack.enter_context(forcing_exit_if_hung())
        status = run(sys.argv[1:])
        discard_unwritable_log()
        sys.exit(status)
