"""Lets a handler that uses Django's ORM outlast a restart of its database.

Django replaces a broken connection only between web requests, and a worker has none. Every later
message would fail on that connection, and become a dead letter.
"""

from __future__ import annotations

import sys
from contextlib import suppress


def close_broken() -> None:
    """Close this thread's unusable connections, so that Django's next query opens new ones."""
    db = sys.modules.get("django.db")
    if db is None or not hasattr(db, "connections"):  # another thread may be importing it
        return
    if not sys.modules["django.conf"].settings.configured:
        return
    for each in db.connections.all(initialized_only=True):
        # An open block belongs to the caller of `run`, such as a TestCase.
        if each.connection is not None and not each.in_atomic_block:
            with suppress(db.Error):
                if each.errors_occurred and not each.is_usable():
                    each.close()
                each.errors_occurred = False
