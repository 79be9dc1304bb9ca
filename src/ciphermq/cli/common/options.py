"""Options that several commands share, with their defaults, checks and shell completion."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, Final

import typer
import typer.core

from ciphermq._common import system, textfile
from ciphermq._common.presence import is_dir
from ciphermq.errors import UsageError


@contextmanager
def without_log() -> Iterator[None]:
    """Drop all log lines. During shell completion, they would land in the user's prompt."""
    before = logging.root.manager.disable
    logging.disable()
    try:
        yield
    finally:
        logging.disable(before)


@without_log()
def complete_identities(ctx: typer.Context, incomplete: str) -> list[str]:
    """Return the names of local identities that begin with `incomplete`, for shell completion.

    This must not print or raise anything.
    """
    from ciphermq.identity import lookup

    # The deployment's directory comes from --home or the environment. A --home after the cursor has
    # no effect, because it has not been parsed yet.
    home = ctx.params.get("home")
    try:
        found = [path.name for path in lookup.known(home_directory(Path(home) if home else None))]
    except OSError:  # an unreadable directory has nothing to offer
        return []
    return [name for name in dict.fromkeys(found) if name.startswith(incomplete)]


HOME_VARIABLE: Final = "CIPHERMQ_HOME"
PASSPHRASE_VARIABLE: Final = "CIPHERMQ_PASSPHRASE"  # noqa: S105  (the name, not the value)

HomeOption = Annotated[
    Path | None,
    typer.Option(
        "--home",
        envvar=HOME_VARIABLE,
        help="Deployment directory that `ciphermq init` made. Default: the current directory if "
        "it holds ca/, else ./ciphermq.",
        show_default=False,
    ),
]
IdentityOption = Annotated[
    str | None,
    typer.Option(
        "--identity",
        "-i",
        envvar="CIPHERMQ_IDENTITY",
        help="The identity: its directory or name. Default: the only identity on this machine.",
        autocompletion=complete_identities,
        show_default=False,
    ),
]
AdministratorOption = Annotated[
    str | None,
    typer.Option(
        "--identity",
        "-i",
        envvar="CIPHERMQ_IDENTITY",
        help="The identity: its directory or name. Default: the deployment's `admin` if it is on "
        "this machine, else the only identity here.",
        autocompletion=complete_identities,
        show_default=False,
    ),
]
UrlOption = Annotated[
    str | None,
    typer.Option(
        "--url",
        envvar="CIPHERMQ_URL",
        help="The broker's URL: cmq://HOST:PORT or zmq+tls://HOST:PORT. Separate several servers "
        "with commas. Default: the URL that is stored with the identity.",
        show_default=False,
    ),
]
PassphraseFileOption = Annotated[
    Path | None,
    typer.Option(
        "--passphrase-file",
        help=f"File whose first line is the passphrase. Otherwise {PASSPHRASE_VARIABLE} or "
        f"{PASSPHRASE_VARIABLE}_COMMAND, otherwise a prompt.",
        show_default=False,
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="JSON instead of text, also for errors.")]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Don't ask for confirmation.")]


class DefaultsToList(typer.core.TyperGroup):
    """A command group that runs its ``list`` when no subcommand is given."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Insert ``list`` when there are no arguments, or when the first one is an option."""
        if not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names):
            args = ["list", *args]
        return super().parse_args(ctx, args)


def home_directory(home: Path | None) -> Path:
    """Return the deployment directory that ``--home`` names, or the default if `home` is None."""
    if home is not None:
        return textfile.with_home(home)
    here = Path()
    return here if is_dir(here / "ca") else here / "ciphermq"


def confirm(question: str, *, yes: bool) -> None:
    """Ask for confirmation of something that can't be undone.

    Raises `UsageError` if there is no terminal.
    """
    if yes:
        return
    if not system.is_terminal(sys.stdin):
        raise UsageError(f"{question} There is no terminal to answer at: use --yes to go on")
    typer.confirm(question, abort=True, err=True)


def check_apart(option: str, path: Path | None, *others: Path | None) -> None:
    """Raise `UsageError` when the file of `option` is also given for another purpose."""
    if path is not None and path.resolve() in [each.resolve() for each in others if each]:
        raise UsageError(f"{option} {path}: this file is given twice, and can't be both")
