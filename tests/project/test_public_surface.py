"""Programs and scripts that follow the previous release's reference go on working.

`surface.json` is what that reference shows, as `surface.py` sees it. A change that breaks a name on
purpose removes the name from that file, and gives the upgrade step in the changelog.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from surface import surface

RELEASED = json.loads((Path(__file__).parent / "surface.json").read_text())


@pytest.fixture(scope="module")
def today() -> dict[str, Any]:
    return surface()


def lost(old: Any, new: Any, where: str) -> Iterator[str]:
    """What `old` offers and `new` does not."""
    if isinstance(old, dict):
        for name, value in old.items():
            if name in (new or {}):
                yield from lost(value, new[name], f"{where} {name}")
            else:
                yield f"{where} {name}"
    elif isinstance(old, list):
        yield from (f"{where} {name}" for name in old if name not in (new or []))


@pytest.mark.parametrize("part", ["commands", "settings"])
def test_no_released_public_name_is_gone(part: str, today: dict[str, Any]) -> None:
    assert list(lost(RELEASED[part], today[part], part)) == []


def test_no_control_word_is_gone(today: dict[str, Any]) -> None:
    def bare(usage: str) -> str:
        return usage.replace("[", "").replace("]", "")

    # A command may have gained optional words at its end.
    now = {
        bare(usage[: cut.start()])
        for usage in today["control"]
        for cut in re.finditer(r" \[|$", usage)
    }
    gone = [one for one in RELEASED["control"] if bare(one) not in now]
    assert gone == []


def arguments(shape: dict[str, Any]) -> dict[str, list[str]]:
    """By function or method: its arguments."""
    found = {}
    for name, value in shape.items():
        if isinstance(value, list):
            found[name] = value
        for method, words in (value if isinstance(value, dict) else {}).items():
            if words is not None:
                found[f"{name}.{method}"] = words
    return found


def names(shape: dict[str, Any]) -> set[str]:
    """Everything that has a name, attributes too."""
    classes = {name: value for name, value in shape.items() if isinstance(value, dict)}
    return set(shape) | {f"{name}.{one}" for name, value in classes.items() for one in value}


def test_every_call_still_works(today: dict[str, Any]) -> None:
    assert names(RELEASED["python"]) - names(today["python"]) == set()
    now, broken = arguments(today["python"]), []
    for name, old in arguments(RELEASED["python"]).items():
        new = now.get(name)
        if new is None:
            broken.append(f"{name} is gone")
            continue
        if {"*", "**"} <= {word[: len(word) - len(word.lstrip("*"))] for word in new}:
            continue  # takes whatever comes
        optional = {word.rstrip("=") for word in new if word.endswith("=") or word[0] == "*"}
        kept = [word for word in new if word.rstrip("=") in {one.rstrip("=") for one in old}]
        if [word.rstrip("=") for word in kept] != [word.rstrip("=") for word in old]:
            broken.append(f"{name}{old} takes {new} now")
        if {word.rstrip("=") for word in new} - {word.rstrip("=") for word in old} - optional:
            broken.append(f"{name} needs more than {old}: {new}")
        if {word.rstrip("=") for word in old if word.endswith("=")} - optional:
            broken.append(f"{name} needs what it could do without: {new}")
    assert broken == []
