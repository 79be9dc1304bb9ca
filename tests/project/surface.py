"""What programs and scripts can use of this package, as JSON.

This command writes a release's surface into `surface.json`:

    cd tests/project
    PYTHONPATH=RELEASED/src ../../.venv/bin/python -m surface

Seen are the public modules with their classes, functions and arguments, the commands with their
options, the proxy's control words, and the keys of the broker's configuration.
"""

from __future__ import annotations

import importlib
import inspect
import json
import re
from enum import Enum
from pathlib import Path
from typing import Any, get_args

FILE = Path(__file__).with_name("surface.json")
REFERENCE = Path(__file__).parents[2] / "docs/reference"
MODULES = (
    "ciphermq",
    "ciphermq.amqp",
    "ciphermq.errors",
    "ciphermq.hsm",
    "ciphermq.sync",
    "ciphermq.tables",
    "ciphermq.testing",
    "ciphermq.zmq",
    "ciphermq.zmq.asyncio",
)
GIVEN = {"Batch", "Client", "Message", "Peer", "Receiver", "Relay", "Sender"}
"""Classes that the library makes: programs only use them."""
Surface = dict[str, Any]


def surface() -> Surface:
    """Return the whole surface: each name, with the arguments that it takes."""
    return {
        "python": {f"{module}.{name}": _shape(value) for module, name, value in _public()},
        "commands": _commands(),
        "control": _control_words(),
        "settings": _settings(),
    }


def _public() -> list[tuple[str, str, Any]]:
    found = []
    for module_name in MODULES:
        module = importlib.import_module(module_name)
        names = getattr(module, "__all__", None) or [n for n in vars(module) if n[0].isupper()]
        found += [(module_name, name, getattr(module, name)) for name in sorted(names)]
    return found


def _shape(value: Any) -> Any:
    if not inspect.isclass(value):
        return _arguments(value) if callable(value) else None
    made = issubclass(value, Enum | BaseException) or value.__name__ in GIVEN
    members = {} if made else {"()": _arguments(value)}
    for name in dir(value):
        if name.startswith("_") or (issubclass(value, BaseException) and hasattr(Exception, name)):
            continue
        member = getattr(value, name)
        members[name] = _arguments(member) if inspect.isroutine(member) else None
    return members


def _arguments(function: Any) -> list[str] | None:
    """`name` of each argument, with ``=`` behind it when it may be left out."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except TypeError, ValueError:
        return None
    stars = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}
    return [
        stars.get(one.kind, "") + one.name + ("=" if one.default is not one.empty else "")
        for one in parameters
        if one.name != "self"
    ]


def _commands() -> Surface:
    import typer

    from ciphermq.cli.main import make_app

    found = {}

    def walk(path: str, command: Any) -> None:
        options = {option for one in command.params for option in one.opts}
        found[path] = sorted(option for option in options if option.startswith("-"))
        for name, below in getattr(command, "commands", {}).items():
            walk(f"{path} {name}", below)

    walk("ciphermq", typer.main.get_command(make_app()))
    return found


def _control_words() -> list[str]:
    from ciphermq.proxy.control.commands import help_text

    return [line.partition(" - ")[0] for line in help_text().splitlines()]


def _settings() -> Surface:
    from ciphermq.server.settings import ServerSettings

    found = {}
    for section, field in ServerSettings.model_fields.items():
        models = (field.annotation, *get_args(field.annotation))  # itself, or one of a union
        found[section] = sorted({key for one in models for key in getattr(one, "model_fields", ())})
    return found


def _promised() -> Surface:
    """Return the surface without the Python names that the reference doesn't explain."""
    found = surface()
    pages = [*REFERENCE.glob("api*.md"), REFERENCE / "errors.md"]
    words = {word for page in pages for word in re.findall(r"\w+", page.read_text())}
    for module, name, value in _public():
        path = f"{module}.{name}"
        if name not in words:
            del found["python"][path]
        elif inspect.isclass(value):
            members = found["python"][path]
            for member in members.keys() - {"()"}:
                if member not in words or not _is_ours_and_public(value, member):
                    del members[member]
    return found


def _is_ours_and_public(cls: type, member: str) -> bool:
    own = [each for each in cls.__mro__ if each.__module__.startswith("ciphermq")]
    if any(f"    {member}: Internal:" in (each.__doc__ or "") for each in own):
        return False
    is_internal = "Internal:" in (inspect.getdoc(getattr(cls, member)) or "")
    return not is_internal and any(member in vars(each) for each in own)


if __name__ == "__main__":
    FILE.write_text(json.dumps(_promised(), indent=1, sort_keys=True) + "\n")
