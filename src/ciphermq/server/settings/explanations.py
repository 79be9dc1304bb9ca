"""Explains an error in a configuration: its place, the key, the value and what is allowed."""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, get_args

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from ciphermq.server.settings.section import Section
from ciphermq.server.settings.server import (
    ENVIRONMENT_DELIMITER,
    ENVIRONMENT_PREFIX,
    sections,
)

_HEADER: Final = re.compile(r"\s*\[\[?\s*(?P<name>[\w.-]+)\s*\]")
_TABLE: Final = re.compile(r"\s*\[\[\s*(?P<name>[\w.-]+)\s*\]\]")
_KEY: Final = re.compile(r"\s*(?P<name>[\w.-]+)\s*=")
_SECRET: Final = re.compile(r"pass|secret|token|command|(^|_)key$", re.IGNORECASE)
_SECRET_SECTIONS: Final = frozenset({"database", "encryption", "engine"})
_MAX_VALUE_LENGTH: Final = 80


def explain(error: ValidationError, path: Path, text: str) -> str:
    """Describe the first fault in a sentence, and say how many more there are."""
    found = error.errors(include_url=False, include_context=False)
    # If a list's only entry is wrong, pydantic reports the entry and also that the list is too
    # short. Drop the second error.
    faults = [
        fault
        for fault in found
        if fault["type"] != "too_short"
        or not any(_is_within(other["loc"], fault["loc"]) for other in found)
    ]
    # A mistyped key causes two errors: it is unknown, and the right key is missing. Report the
    # unknown key first, because that error says more.
    faults.sort(key=lambda fault: fault["type"] == "missing")
    more = (
        f" (and {len(faults) - 1} more fault{'s' if len(faults) > 2 else ''})"
        if len(faults) > 1
        else ""
    )
    return _describe(faults[0], path, text) + more


def _is_within(inner: tuple[int | str, ...], outer: tuple[int | str, ...]) -> bool:
    return len(inner) > len(outer) and inner[: len(outer)] == outer


def _describe(fault: ErrorDetails, path: Path, text: str) -> str:
    location = [str(part) for part in fault["loc"]]
    key = ".".join(location[:2])
    where = locate(location[:2], path, text)
    known = sections()
    if location[0] not in known:
        return f"{where}: {no_section(location[0])}"
    section = known[location[0]]
    if len(location) == 1 and fault["type"] == "value_error":
        return f"{where}: [{location[0]}]: {_reason(fault)}"
    if len(location) == 1:
        shown = "(not shown)" if location[0] in _SECRET_SECTIONS else _format_value(key, fault)
        return f"{where}: [{location[0]}] must be a section with keys, not {shown}"
    if location[1] not in section.model_fields:
        hint = _sections_with(location[1]) + suggestion(location[1], section.model_fields)
        return f"{where}: [{location[0]}] has no key {location[1]!r}{hint}"
    if len(location) > 2 and issubclass(kind := _entry_kind(section, location[1]), Section):
        return _describe_entry(fault, kind, path, text)
    if len(location) > 2 and _find_line(text, location[:3]):  # a key of a table, such as a group
        key, where = ".".join(location[:3]), locate(location[:3], path, text)
    allowed = section.model_fields[location[1]].description
    return f"{where}: {key} = {_format_value(key, fault)}: {_reason(fault)}; allowed: {allowed}"


def _entry_kind(section: type[Section], key: str) -> type[Any]:
    """Return the type of a list setting's entries; `object` for other settings."""
    kind = next(iter(get_args(section.model_fields[key].annotation)), object)
    return kind if isinstance(kind, type) else object


def _describe_entry(fault: ErrorDetails, kind: type[Section], path: Path, text: str) -> str:
    """Describe a fault in one of a section's tables, such as the second ``[[access.rules]]``."""
    section, key, number, *rest = fault["loc"]
    name, place = f"{section}.{key}", int(number) + 1
    member = str(rest[0]) if rest else ""
    line = _find_entry_line(text, name, place, member)
    where = f"{path}, line {line}" if line else locate([str(section), str(key)], path, text)
    prefix = f"{where}: {name}, number {place}"
    if not member:
        return f"{prefix}: {_reason(fault)}"
    if fault["type"] == "extra_forbidden" and member in sections()[str(section)].model_fields:
        return f"{prefix}: {member!r} is a key of [{section}]: write it above the first [[{name}]]"
    if fault["type"] == "extra_forbidden":
        return f"{prefix}: it has no key {member!r}{suggestion(member, kind.model_fields)}"
    allowed = kind.model_fields[member].description
    if fault["type"] == "missing":
        return f"{prefix}: {member!r} is missing; allowed: {allowed}"
    return (
        f"{prefix}: {member} = {_format_value(member, fault)}: {_reason(fault)}; allowed: {allowed}"
    )


def _find_entry_line(text: str, name: str, place: int, member: str) -> int | None:
    """Return the line of the key `member` in the `place`-th table ``[[name]]``.

    If the key is absent, this is the line of the table's header. An inline table gives None.
    """
    found, count = None, 0
    for number, line in enumerate(text.splitlines(), 1):
        if line.lstrip().startswith("["):
            header = _TABLE.match(line)
            count += bool(header and header["name"] == name)
            if found is not None:
                return found
            if header and header["name"] == name and count == place:
                found = number
        elif found is not None and (key := _KEY.match(line)) and key["name"] == member:
            return number
    return found


def locate(location: list[str], path: Path, text: str) -> str:
    """Return where a setting comes from: its environment variable, or the file and line."""
    variable = ENVIRONMENT_PREFIX + ENVIRONMENT_DELIMITER.join(location).upper()
    for name in os.environ:
        if name.upper() == variable:
            return f"environment variable {name}"
    # In files of CipherMQ 1.2 and older, keys are not in sections. So also try the bare key.
    line = _find_line(text, location) or _find_line(text, location[-1:])
    return f"{path}, line {line}" if line else str(path)


def _find_line(text: str, location: list[str]) -> int | None:
    """Return the number of the line that has this section or key, counting from 1, or None."""
    wanted = ".".join(location)
    section = ""
    for number, line in enumerate(text.splitlines(), 1):
        if header := _HEADER.match(line):
            section = header["name"]
            if section.lower() == wanted.lower():
                return number
        elif key := _KEY.match(line):
            name = f"{section}.{key['name']}" if section else key["name"]
            # In an inline table such as `server = { address = … }`, the key is on the section's own
            # line.
            if name.lower() == wanted.lower() or (not section and name == location[0]):
                return number
    return None


def _format_value(key: str, fault: ErrorDetails) -> str:
    """Format the value as in the configuration; hide one that may be a secret."""
    if _SECRET.search(key) or re.search(r":.*@", str(fault["input"])):
        return "(not shown)"
    value = fault["input"]
    shown = f'"{value}"' if isinstance(value, str) else str(value)
    return shown if len(shown) <= _MAX_VALUE_LENGTH else shown[:_MAX_VALUE_LENGTH] + "…"


def _reason(fault: ErrorDetails) -> str:
    message = fault["msg"].removeprefix("Value error, ").replace("a valid tuple", "a list")
    message = re.sub(r"a valid dictionary( or instance of \w+)?", "a table", message)
    return message[:1].lower() + message[1:]


def no_section(name: str) -> str:
    """Return the message for an unknown section, with a hint."""
    return f"there is no section [{name}]{_sections_with(name) or suggestion(name, sections())}"


def _sections_with(key: str) -> str:
    """Return a hint that names the sections which contain `key`; empty if none does."""
    found = [f"[{name}]" for name, section in sections().items() if key in section.model_fields]
    return f"; {key!r} is a key of {' and '.join(found)}" if found else ""


def suggestion(name: str, known: Mapping[str, object]) -> str:
    """Return a hint with the closest known name, or with all of them."""
    close = difflib.get_close_matches(name.lower(), known, n=1)
    if close:
        return f"; did you mean {close[0]!r}?"
    return f"; there are: {', '.join(known)}"
