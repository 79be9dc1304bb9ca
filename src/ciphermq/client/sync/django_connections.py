"""Lets a handler that uses Django's ORM outlast a restart of its database.

Django replaces a broken connection only between web requests, and a worker has none. Every later
message would fail on that connection, and become a dead letter.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from types import ModuleType
from typing import Any


def close_broken() -> None:
    """Close this thread's unusable connections, so that Django's next query opens new ones."""
    db = sys.modules.get("django.db")
    if db is None:
        return
    # A failed check must not fail the message, whose handler may not even use Django. Another
    # thread may still be importing Django, and a database backend may raise anything.
    with suppress(Exception):
        for each in _connections(db):
            # An open block belongs to the caller of `run`, such as a TestCase.
            if each.errors_occurred and each.connection is not None and not each.in_atomic_block:
                each.errors_occurred = False
                if not each.is_usable():
                    each.close()


def _connections(db: ModuleType) -> Any:
    if not sys.modules["django.conf"].settings.configured:
        return ()
    if sys.modules["django"].VERSION < (4, 1):
        return db.connections.all()
    return db.connections.all(initialized_only=True)
