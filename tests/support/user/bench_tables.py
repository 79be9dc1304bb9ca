"""Compares the tables that a benchmark prints with the manual's tables of that benchmark."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[3] / "docs"
PAGES = ("reference/speed.md", "../bench/README.md", "internals/tables.md")
_COMMAND = re.compile(r"^`make bench ARGS='?([a-z][a-z-]*)", re.M)
_TABLE = re.compile(r"(?:^\|.*\n)+", re.M)


def outlines(text: str) -> list[tuple[str, set[str]]]:
    """Return each table's head and the titles of its rows, without their versions and counts."""
    found = []
    for table in _TABLE.findall(text + "\n"):
        head, _, *rows = re.sub(r"\d[\d,.]*\d|\d|a million", "N", table).splitlines()
        found.append((head, {row.split("|")[1] for row in rows}))
    return found


def in_the_manual(topic: str) -> list[tuple[str, set[str]]]:
    """Return the outlines of the tables that follow a topic's command in the same section."""
    found = []
    for page in PAGES:
        for section in re.split(r"^## ", (DOCS / page).read_text(), flags=re.M):
            if (command := _COMMAND.search(section)) and command[1] == topic:
                found += outlines(section[command.start() :])
    return found


def assert_as_in_the_manual(topic: str, printed: str) -> None:
    """Assert that a benchmark has printed tables, and among them each of the manual's."""
    ours = outlines(printed)
    assert ours, printed
    for head, titles in in_the_manual(topic):
        assert any(head == its_head and titles <= its for its_head, its in ours), (head, printed)
