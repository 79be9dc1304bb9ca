"""The programs and commands in the documentation, for the tests that run them."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"


def section(page: Path, heading: str) -> str:
    """Return the page's text between `heading` and the next heading."""
    sections = re.split(r"^#+ ", page.read_text(), flags=re.MULTILINE)
    (text,) = [each for each in sections if each.startswith(heading + "\n")]
    return text


def blocks(page: Path, language: str, heading: str) -> list[str]:
    """Return that section's code blocks in `language`."""
    text = section(page, heading)
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def _guide(page: str | Path) -> str:
    return (page if isinstance(page, Path) else DOCS / f"guides/{page}.md").read_text()


def programs(page: str | Path, language: str = "python") -> list[str]:
    """Return all code blocks in `language` of a page, or of the guide with this name."""
    return re.findall(rf"^```{language}\n(.*?)^```$", _guide(page), re.MULTILINE | re.DOTALL)


def commands(page: str | Path) -> list[str]:
    """Return the lines to type of a page, or of the guide with this name."""
    return re.findall(r"^\$ (.*)$", _guide(page), re.MULTILINE)
