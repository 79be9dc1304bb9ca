"""The commands that messages suggest, written so that a user can paste them into a shell."""

from __future__ import annotations

import shlex


def shell_words(*words: object) -> str:
    """Join a command, or a part of one, so that a shell reads each of `words` as one word.

    Every path and name in a suggested command goes through this function. A folder can be named
    ``my q``, and another client can name a queue ``$(reboot)``.
    """
    return shlex.join(map(str, words))
