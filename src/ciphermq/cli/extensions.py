"""The seam at which extensions add commands."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import typer

from ciphermq._common.extensions import Seam
from ciphermq._common.installed import missing_extension

Command = Callable[..., None] | typer.Typer

COMMANDS: Final = Seam[Command]("commands")
"""A command or a group of commands, under its name. Its module must be quick to import."""


def command_of(extension: str, name: str) -> Command:
    """Return the extension's command. Without the extension, return a command that says so."""
    needed_by = f"ciphermq {name}"
    found = COMMANDS.find(name, needed_by=needed_by)
    if found is not None:
        return found

    def refuse() -> None:
        raise missing_extension(needed_by, extension)

    # A nameless `Typer` gives its commands to its parent.
    substitute = typer.Typer()
    substitute.command(
        name,
        hidden=True,
        add_help_option=False,
        context_settings={"allow_extra_args": True, "ignore_unknown_options": True},
    )(refuse)
    return substitute
