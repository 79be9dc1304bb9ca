"""Reads the runbooks, for the tests and the drill that run them as written."""

from __future__ import annotations

import re

from support.pages import DOCS


def commands(page: str, without: str | None = None) -> list[str]:
    """Return a runbook's commands, except those under the heading `without`."""
    sections = (DOCS / f"runbooks/{page}.md").read_text().split("\n## ")
    chosen = [each for each in sections if each.partition("\n")[0] != without]
    assert len(chosen) == len(sections) - bool(without)
    found = re.findall(r"^\$ (.*)$", "\n".join(chosen), re.MULTILINE)
    assert 0 < len(found) < 10
    return found


def steps(page: str, heading: str) -> list[str]:
    """Return the first command of each numbered step under a runbook's heading."""
    _, rest = (DOCS / f"runbooks/{page}.md").read_text().split(f"\n## {heading}\n")
    return re.findall(r"(?m)^\d\. .*?`(ciphermq .*?)`", rest.partition("\n## ")[0])


def fingerprint_in(output: str) -> str | None:
    """Return what the runbooks call FINGERPRINT, if a command has printed it."""
    found = re.search(r"(?s)certificate.key.*?\s((?:[0-9a-fA-F] *){64})", output)
    return found[1].strip() if found else None
