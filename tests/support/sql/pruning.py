"""Lets a test's Inbox forget entries that the test has only just written."""

from __future__ import annotations

import time
from pathlib import Path

from ciphermq import Inbox, PostgresInbox
from ciphermq._common.limits import DAY


def prune_in_the_past(where: str | Path, *, days: float) -> None:
    """Prune with an earlier clock. The entries of all batches that were made before that time then
    count as handled at that time. `where` is a file of SQLite, or a URL of PostgreSQL."""
    kind = Inbox if isinstance(where, Path) else PostgresInbox
    with kind(where, remember=DAY, clock=lambda: time.time() - days * DAY) as inbox:
        inbox.prune()
