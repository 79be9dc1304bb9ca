"""Converts simple command-line values without loading pydantic.

Typer converts every parameter with pydantic, even one that was not given. Loading pydantic takes
longer than everything else that ``ciphermq send`` does. Any value that is not simple, which
includes every invalid one, is still left to Typer. A test compares the two conversions for all
parameters of all commands.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import typer

_NOT_PLAIN: Final = object()


def convert_in(command: Any, parent: typer.Context | None = None) -> None:
    """Make `command` and its subcommands convert simple values without pydantic."""
    context = typer.Context(command, parent, **command.context_settings)
    for parameter in command.get_params(context):
        if hasattr(parameter, "get_runtime_param"):  # other versions of Typer are left alone
            parameter.get_runtime_param = _Conversion(parameter)
    for subcommand in getattr(command, "commands", {}).values():
        convert_in(subcommand, context)


class _Conversion:
    """Converts one parameter's value if it is simple, and otherwise leaves that to Typer.

    Typer calls ``parameter.get_runtime_param().coerce(...)``. This object is installed in place of
    `get_runtime_param`. Calling the object returns the object itself, so Typer then calls the
    `coerce` below.
    """

    def __init__(self, parameter: Any) -> None:
        self._typer_conversion = parameter.get_runtime_param

    def __call__(self) -> _Conversion:
        return self

    def coerce(self, value: object, param: Any, ctx: typer.Context) -> object:
        converted = _plain(value, param)
        return (
            self._typer_conversion().coerce(value, param, ctx)
            if converted is _NOT_PLAIN
            else converted
        )


def _plain(value: object, parameter: Any) -> object:
    several = parameter.multiple or parameter.nargs != 1
    if value is None and parameter.nargs in (1, -1):
        return () if parameter.multiple or parameter.nargs == -1 else None
    if several:
        return _NOT_PLAIN
    kind, info = parameter.type_descriptor.annotation, parameter.type_descriptor.parameter_info
    if info.parser is not None:
        with suppress(typer.BadParameter):
            return info.parser(value)
    elif kind is int and type(value) is int and value == parameter.default:
        return value
    elif isinstance(value, str) and value.isprintable():
        if kind is str:
            return value
        checked = info.exists or info.writable or info.resolve_path
        any_path = kind is Path and info.file_okay and info.dir_okay and not checked
        if any_path and os.access(Path(value), os.R_OK):
            return Path(value)
    return _NOT_PLAIN
