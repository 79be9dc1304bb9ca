"""Changes the values in the text of ``identity.toml``, and keeps its comments and its order."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, Final

_HEADER: Final = re.compile(r"\s*\[\s*(\w+)\s*\]\s*(#.*)?")
_SETTING: Final = re.compile(r"""(\s*(\w+)\s*=\s*)("(?:[^"\\]|\\.)*"|'[^']*'|[\w+-]+)(\s*(#.*)?)""")


def edited(text: str, values: Mapping[str, Any], needed: Mapping[str, Any]) -> str:
    """Return `text` with its settings updated to `values`.

    A setting that is missing from `text` is added only if it is in `needed`.

    In `values`, a dict stands for a section, and None removes the setting. Only plain headers and
    ``key = value`` lines are understood, so the caller must check the result.
    """
    tables, missing = _tables(values), _tables(needed)
    sections: dict[str, list[str]] = {"": []}
    ends: dict[str, int] = {}  # for each section, the line after its last setting
    section = ""
    for line in text.replace("\r\n", "\n").split("\n"):
        kept: str | None = line
        header, setting = _HEADER.fullmatch(line), _SETTING.fullmatch(line)
        if header:
            section = header[1]
            kept = line if section in tables else header[2]
        elif setting:
            value = tables.get(section, {}).get(setting[2])
            kept = setting[5] if value is None else f"{setting[1]}{_to_toml(value)}{setting[4]}"
            missing.get(section, {}).pop(setting[2], None)
        lines = sections.setdefault(section, [])
        lines += [] if kept is None else [kept]
        if header or setting:
            ends[section] = len(lines)
    for name, table in missing.items():
        added = [f"{key} = {_to_toml(value)}" for key, value in table.items()]
        if name in sections:
            end = ends.get(name, len(sections[name]))
            sections[name][end:end] = added
        else:
            last = sections[next(reversed(sections))]
            sections[name] = [*([""] if last and last[-1] else []), f"[{name}]", *added]
    return "\n".join(line for lines in sections.values() for line in lines).rstrip("\n") + "\n"


def _tables(values: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Group `values` by section and key, and drop None. Section ``""`` is the top level."""
    sections = {name: each for name, each in values.items() if isinstance(each, dict)}
    top = {key: each for key, each in values.items() if key not in sections}
    return {
        name: {key: each for key, each in table.items() if each is not None}
        for name, table in {"": top, **sections}.items()
    }


def _to_toml(value: object) -> str:
    # JSON and TOML have the same syntax for these values.
    return json.dumps(value, ensure_ascii=False)
