"""Makes a peer's text safe to show."""

from __future__ import annotations


def printable(text: str) -> str:
    """`text` with its control characters escaped. A peer's text in an error, a log or a terminal
    must not begin a line or move the cursor."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)
