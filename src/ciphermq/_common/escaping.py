"""Makes a peer's text safe to show."""

from __future__ import annotations


def printable(text: str) -> str:
    """Return `text` with its control characters escaped.

    A peer's text must not be able to start a new line or move the cursor in an error, a log or a
    terminal.
    """
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)
