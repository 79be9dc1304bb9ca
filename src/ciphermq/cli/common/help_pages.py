"""Writes each command's help as plain text that reads well at 80 columns.

Typer's own help is a table whose columns leave less than half of an 80-column line for the text.
That help also shows Python's types, as in ``<int range> [x>=1]``, and removes the backticks around
commands. So this module takes Typer's description of each option, removes the types and ranges, and
passes the result to Typer's plain formatter.
"""

from __future__ import annotations

import inspect
import re
from functools import partial
from typing import Any, Final

import typer
import typer.core

_PLACEHOLDERS: Final = {
    "str": "TEXT",
    "int": "N",
    "integer": "N",
    "float": "NUMBER",
    "path": "PATH",
    "file": "FILE",
    "dir": "DIR",
    "directory": "DIR",
}
"""Maps Typer's name for a type to the help's placeholder. Typer's names vary between versions."""

_RANGE: Final = re.compile(r"(; )?([\d.]+<=?x<=?[\d.]+|x[<>]=?[\d.]+)(?=[;\]])")
"""Matches a number's range in an option's description. The help omits the range, because the error
for a wrong value states it.
"""

_UNBREAKABLE_HYPHEN: Final = "\u2011"
"""Stands for "-" while lines are wrapped, so that an option's name stays on one line."""


class PlainHelpGroup(typer.core.TyperGroup):
    """The top-level command, which installs this module's help for itself and all subcommands."""

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        _use_plain_help(self)


def _use_plain_help(command: Any) -> None:
    command.format_help = partial(_write_help, command)
    for subcommand in getattr(command, "commands", {}).values():
        _use_plain_help(subcommand)


def usage_words(command: Any) -> list[str]:
    """Return what follows the command's name in its usage line."""
    if hasattr(command, "commands"):
        return ["[OPTIONS]", "COMMAND", "[ARGS]..."]
    return ["[OPTIONS]", *(_argument_name(each) for each in command.params if _is_argument(each))]


def describe(parameter: Any, context: typer.Context) -> tuple[str, str] | None:
    """Return how an argument or option is written and what it means, or None if it is hidden."""
    if (record := parameter.get_help_record(context)) is None:
        return None
    spelling, text = record
    text = _RANGE.sub("", text.replace("\\[", "[")).replace("[; ", "[").removesuffix("[]")
    text = re.sub(r"(default: \d+)\.0(?=[;\]])", r"\1", " ".join(text.split()))
    if _is_argument(parameter):
        return _argument_name(parameter), text.removesuffix(" [required]")
    if parameter.is_flag or parameter.metavar is not None:
        return spelling, text
    names, _, kind = spelling.replace(", ", ",").partition(" ")
    return f"{names.replace(',', ', ')} {_placeholder(kind)}", text


def _is_argument(parameter: Any) -> bool:
    return bool(parameter.param_type_name == "argument")


def _argument_name(argument: Any) -> str:
    name: str = argument.metavar or argument.name.upper()
    if not (argument.required or name.startswith("[")):
        name = f"[{name}]"
    return f"{name}..." if argument.nargs == -1 and "..." not in name else name


def _placeholder(kind: str) -> str:
    """Return the word for an option's value, given Typer's, such as ``<list[str]>``."""
    bare = kind.strip("<>[].").removeprefix("list[").strip("]>")
    return _PLACEHOLDERS.get(bare.lower().removesuffix(" range"), bare)


def _write_help(command: Any, context: typer.Context, formatter: Any) -> None:
    formatter.write_usage(context.command_path, " ".join(usage_words(command)))
    formatter.write_paragraph()
    with formatter.indentation():
        formatter.write_text(_unbreakable(inspect.cleandoc(command.help or "")))
    sections: dict[str, list[tuple[str, str]]] = {"Arguments": [], "Options": []}
    for parameter in command.get_params(context):
        if row := describe(parameter, context):
            sections["Arguments" if _is_argument(parameter) else "Options"].append(row)
    for name, subcommand in getattr(command, "commands", {}).items():
        if not subcommand.hidden:
            panel = subcommand.rich_help_panel
            heading = panel if isinstance(panel, str) else "Commands"
            summary = (subcommand.help or "").partition("\n\n")[0]
            sections.setdefault(heading, []).append((name, " ".join(summary.split())))
    for heading, rows in sections.items():
        if rows:
            with formatter.section(heading):
                formatter.write_dl([(name, _unbreakable(text)) for name, text in rows], col_max=22)
    formatter.buffer[:] = [part.replace(_UNBREAKABLE_HYPHEN, "-") for part in formatter.buffer]


def _unbreakable(text: str) -> str:
    return text.replace("-", _UNBREAKABLE_HYPHEN)
