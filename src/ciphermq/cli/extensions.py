"""Lets extensions add commands to ``ciphermq``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import typer

from ciphermq._common.extensions import Seam
from ciphermq._common.installed import missing_extension

Command = Callable[..., None] | typer.Typer

COMMANDS: Final = Seam[Command]("commands")
"""The extensions' commands and command groups, by the words that run them, such as ``keys make``.
Their modules must be quick to import.
"""


def command_of(extension: str, name: str) -> Command:
    """Return the extension's command, or a stand-in that reports the extension as missing."""
    needed_by = f"ciphermq {name}"
    found = COMMANDS.find(name, needed_by=needed_by)
    if found is not None:
        return found

    def refuse() -> None:
        raise missing_extension(needed_by, extension)

    # This `Typer` has no name, so its command is added directly to the parent group.
    substitute = typer.Typer()
    substitute.command(
        name.rsplit(maxsplit=1)[-1],
        hidden=True,
        add_help_option=False,
        context_settings={"allow_extra_args": True, "ignore_unknown_options": True},
    )(refuse)
    return substitute


def add_command(group: typer.Typer, command: Command, *, panel: str | None = None) -> None:
    """Add a command or a group of commands to `group`, under the heading `panel` of its help."""
    if isinstance(command, typer.Typer):
        group.add_typer(command, rich_help_panel=panel)
    else:
        group.command(rich_help_panel=panel)(command)
