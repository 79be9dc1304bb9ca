"""Reads the runbooks, for the tests and the drill that run them as written."""

from __future__ import annotations

import re

from support import pages


def commands(page: str, heading: str | None = None, *, without: str | None = None) -> list[str]:
    """Return the commands under a heading and its subheadings, except those under `without`."""
    text = pages.section(page, heading, subsections=True)
    if without is not None:
        text = text.replace(pages.section(page, without, subsections=True), "")
    found = re.findall(r"^\$ (.*)$", text, re.MULTILINE)
    assert found
    return found


def steps(page: str, heading: str) -> list[str]:
    """Return the first command of each numbered step under a heading."""
    return re.findall(r"(?m)^\d\. .*?`(ciphermq .*?)`", pages.section(page, heading))


def fingerprint_in(output: str) -> str | None:
    """Return what the runbooks call FINGERPRINT, if a command has printed it."""
    found = re.search(r"(?s)certificate.key.*?\s((?:[0-9a-fA-F] *){64})", output)
    return found[1].strip() if found else None
