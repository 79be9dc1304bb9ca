"""The clauses of the threat model, for the tests that keep each of them tested."""

from __future__ import annotations

import re
from typing import Final

from support.user.pages import DOCS

THREAT_MODEL: Final = (DOCS / "security/threat-model.md").read_text(encoding="utf-8")


def clauses(text: str = THREAT_MODEL) -> dict[str, list[str]]:
    """Return what each adversary can't do: the items of the list after "can't"."""
    chapter = text.split("\n## Adversaries\n")[1].partition("\n## ")[0]
    found = {}
    for section in chapter.split("\n### ")[1:]:
        _, after = section.split("**can't**:\n")
        items = re.findall(r"^- (.*(?:\n  .*)*)", after, re.MULTILINE)
        found[section.partition("\n")[0]] = [" ".join(item.split()) for item in items]
    return found
