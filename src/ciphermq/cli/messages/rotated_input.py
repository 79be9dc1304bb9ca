"""Lets ``ciphermq send --outbox`` resume ``app.log.1`` where it had stopped in ``app.log``.

The file is recognised by its name and its content. The inode would not identify it: logrotate's
``copytruncate`` makes a new inode, and file systems reuse the inodes of deleted files.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextlib import closing
from typing import Final

from ciphermq.cli.messages.input import Input
from ciphermq.cli.messages.input_position import InputPosition
from ciphermq.errors import StoreError, UsageError

_SUFFIX: Final = re.compile(r"[.-](?=\d[\d._-]*$)")
"""Matches where a rotation's suffix may begin: the number or date that logrotate and Python's log
handlers append.
"""


def former_names(path: str) -> list[str]:
    """Return the paths that `path` may have had before a rotation."""
    return [path[: suffix.start()] for suffix in _SUFFIX.finditer(path)]


async def follow_rotation(path: str, position_of: Callable[[str], InputPosition]) -> str | None:
    """Check whether `path` was sent under its name before a log rotation; return that name or None.

    If so, the record of how far the file was sent is transferred to `path`.
    """
    for former in former_names(path):
        sent = await bytes_sent(path, position_of(former))
        if not sent or await bytes_sent(former, position_of(former)):
            # Skip this name if `path` doesn't begin with the bytes that were sent under it. Also
            # skip it if `former` still has those bytes, because `path` is then only a copy.
            continue
        if sent > await bytes_sent(path, position_of(path)):
            position_of(former).move_to(position_of(path))
            return former
    return None


async def bytes_sent(path: str, position: InputPosition) -> int:
    """Return how many bytes `position` counts as sent, or 0 if `path` doesn't begin with them."""
    if not position.begun or not os.path.isfile(path):  # noqa: ASYNC240, PTH113 - it never raises
        return 0
    try:
        with closing(Input(path)) as source:
            await position.find(source)
    except (StoreError, UsageError):
        return 0
    return position.offset
