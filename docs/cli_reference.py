"""Makes the command line's reference from the commands' help."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby
from typing import Any, NamedTuple

import typer
import typer.main

from ciphermq.cli.common import errors as endings
from ciphermq.cli.common import help_pages
from ciphermq.cli.main import make_app

LONG_HELP = 10
"""From this many words, a parameter's help is printed once, and later commands link to it."""

_CONNECTION = ("--identity", "--url", "--home", "--passphrase-file", "--pin-file", "--timeout")

_GENERAL = {
    "server": ("--config",),
    "purge": ("--yes",),
    "identity add": ("--no-passphrase",),
    "hsm list": ("--module", "--token"),
}
"""The other options that many commands have, each under a command that has it."""

_USAGE = """\
If a command takes arguments, its section begins with a usage line. Arguments in brackets are
optional, and `...` means one or more. `--help` prints all of a command's options.
"""

_VALUES = """\
## Durations, sizes and times

The commands' options and [the broker's settings](settings.md) take these forms. The settings in
`identity.toml`, such as `every_days`, take only bare numbers.

| value | examples |
| --- | --- |
| a duration | `250ms`, `30s`, `5m`, `1h30m`, `2d`, `1w` |
| a size | `10MB` (powers of 1000), `10MiB` (powers of 1024) |
| a time | `2027-01-01 08:00` (local time), the same with `Z`, `+02:00` or `Europe/Berlin`, \
`tomorrow 08:00`, `in 2h`, `2h ago` |

A bare number is seconds or bytes, unless the option's or setting's name states another unit. An
ambiguous value is refused with the reason: `5M`, `10G`, `1,5`, `08.30`, `03/04/2027`, or a local
time in the hour in which the clocks change.
"""


class Parameter(NamedTuple):
    """An argument or an option, as `--help` prints it."""

    spelling: str
    help: str

    @property
    def name(self) -> str:
        """An option's first long name. An argument has none."""
        found = re.search(r"--[\w-]+", self.spelling)
        return found[0] if found else ""

    @property
    def row(self) -> str:
        return f"- `{self.spelling}`: {self.help}"


class Command(NamedTuple):
    """A command without subcommands. Its `name` is what follows `ciphermq`."""

    name: str
    help: str
    parameters: list[Parameter]

    @property
    def usage(self) -> str:
        """The command with its arguments and required options, or "" if it has neither."""
        words = [
            each.spelling
            for each in self.parameters
            if not each.name or each.help.endswith("required]")
        ]
        return f"`ciphermq {self.name} {' '.join(words)}`" if words else ""

    def options(self, *names: str) -> list[Parameter]:
        by_name = {each.name: each for each in self.parameters}
        return [by_name[name] for name in names]


def commands() -> dict[str, Command]:
    """Return every command by its name, in the order of the help."""
    return {each.name: each for each in _walk(typer.main.get_command(make_app()), None)}


def _walk(command: Any, parent: typer.Context | None) -> Iterator[Command]:
    context = typer.Context(command, info_name=command.name or "ciphermq", parent=parent)
    if hasattr(command, "commands"):
        for name in command.commands:
            yield from _walk(command.commands[name], context)
        return
    described = (help_pages.describe(each, context) for each in command.params)
    yield Command(
        context.command_path.removeprefix("ciphermq "),
        (command.help or "").strip(),
        [Parameter(*each) for each in described if each],
    )


def command_page(notice: str = "") -> str:
    """Return the page "The command line", with `notice` below its title."""
    found = commands()
    client, admin = found["send"].options(*_CONNECTION), found["purge"].options(*_CONNECTION)
    (json_option,) = found["send"].options("--json")
    without_json = [name for name, each in found.items() if json_option not in each.parameters]
    general = [each for name, names in _GENERAL.items() for each in found[name].options(*names)]
    sets = {"[client options](#client-options)": client, "[admin options](#admin-options)": admin}
    page = [
        f"# The command line\n\n{notice}{_USAGE}",
        _statuses(),
        _VALUES,
        "## Options that many commands have",
        f"Every command has the following option, except {', '.join(map(_link, without_json))}:",
        json_option.row,
        'A command\'s last line, which begins with "Also", says which of these options it has.',
        "\n".join(each.row for each in general),
        "### Client options",
        "\n".join(each.row for each in client),
        "### Admin options",
        "These are the client options, with a different default identity:",
        "\n".join(each.row for each in admin if each not in client),
    ]
    explained: dict[Parameter, str] = {}
    for command in found.values():
        own = [each for each in command.parameters if each != json_option]
        links = []
        for link, options in sets.items():
            if set(options) <= set(own):
                own = [each for each in own if each not in options]
                links.append(f"the {link}")
        shared = [each for each in own if each in general + client]
        own = [each for each in own if each not in shared]
        page += [f"## ciphermq {command.name}", command.usage, command.help]
        page.append("\n".join(_rows(command.name, own, explained)))
        if also := " and ".join(filter(None, [_names(shared), *links])):
            page.append(f"Also {also}.")
    return "\n\n".join(part.strip() for part in page if part) + "\n"


def _rows(command: str, own: list[Parameter], explained: dict[Parameter, str]) -> Iterator[str]:
    """Yield a command's rows. `explained` has the first command with each long parameter."""
    for each in own:
        if len(each.help.split()) >= LONG_HELP:
            explained.setdefault(each, command)
    for first, group in groupby(own, key=lambda each: explained.get(each, command)):
        if first == command:
            yield from (each.row for each in group)
        else:
            spellings = ", ".join(f"`{each.spelling}`" for each in group)
            yield f"- {spellings}: As in {_link(first)}."


def _link(command: str) -> str:
    return f"[`{command}`](#ciphermq-{command.replace(' ', '-')})"


def _names(options: list[Parameter]) -> str:
    return ", ".join(f"`{each.name}`" for each in options)


def _statuses() -> str:
    """The table of exit statuses, from where they are defined."""
    lines = (endings.__doc__ or "").splitlines()
    rows = [line.split(None, 1) for line in lines if re.match(r"\d+ ", line)]
    return "| exit status | meaning |\n| --- | --- |\n" + "".join(
        f"| {number} | {meaning} |\n" for number, meaning in rows
    )
