"""Reads the models, and makes the mutants that `cases.toml` describes."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

FOLDER = Path(__file__).parent


class Case(NamedTuple):
    title: str
    text: str
    breaks: list[str]
    """The queries for which Verifpal must find an attack."""

    @property
    def queries(self) -> list[str]:
        """The names of the model's queries, which stand in their comments."""
        return re.findall(r"// (.*)", self.text.partition("\nqueries[")[2])


def _mutated(text: str, changes: dict[str, Any]) -> str:
    for check in changes.get("without", ()):
        text, count = re.subn(rf"(?m)^.*\? // {re.escape(check)}\n", "", text)
        assert count, f"no check is named {check!r}"
    for old, new in changes.get("replace", {}).items():
        assert old in text, f"the model has no {old!r}"
        text = text.replace(old, new)
    return text


def all_cases() -> Iterator[Case]:
    """Yield each model unchanged, and then its mutants."""
    mutants = tomllib.loads((FOLDER / "cases.toml").read_text())
    for path in sorted(FOLDER.glob("*.vp")):
        for name, changes in {"unchanged": {}, **mutants[path.stem]}.items():
            text = _mutated(path.read_text(), changes)
            yield Case(f"{path.stem}: {name}", text, changes.get("breaks", []))
