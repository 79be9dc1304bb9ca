"""Tells whether a program still has the terminal that it was started from, and a user there.

SIGHUP tells a server to read its files again. SIGHUP also comes when the terminal is closed, and
then a server that a person started there ends, as other programs do.
"""

from __future__ import annotations

import os
import sys


def has_terminal() -> bool:
    """Whether this process belongs to an open terminal, wherever its output goes."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True


def can_ask() -> bool:
    """Whether a user at a terminal can answer a hidden question.

    Such questions use the terminal itself, so standard input may be a pipe with the data to send.
    """
    return sys.stdin.isatty() or (sys.stderr.isatty() and has_terminal())


def discard_unwritable_log() -> None:
    """Call this before exiting. Python would end with status 120 if standard error still has log
    lines for a terminal that is closed."""
    try:
        if sys.stderr is not None and not sys.stderr.closed:
            sys.stderr.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())
