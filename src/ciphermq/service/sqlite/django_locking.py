"""Lets Django's views wait for SQLite's write lock, for which a service now competes.

`atomic` sends a plain ``BEGIN``. If such a transaction reads first, and a handler or the relay then
writes, its own first write fails at once with "database is locked". ``BEGIN IMMEDIATE`` waits.
A project that has set Django's option ``transaction_mode`` keeps its choice.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Any

from ciphermq._common import django_connections

_aliases: set[str] = set()


def install(alias: str) -> None:
    """Change the connections of a service's alias, if they are SQLite's. Idempotent."""
    _aliases.add(alias)
    import_module("django.db.backends.signals").connection_created.connect(_connected)
    for connection in django_connections.of_this_thread():
        _connected(connection)


def _connected(connection: Any, **_: object) -> None:
    is_shared = connection.alias in _aliases and connection.vendor == "sqlite"
    if is_shared and _executes not in connection.execute_wrappers:
        # Not the last: Django removes that one at the end of an `execute_wrapper` block.
        connection.execute_wrappers.insert(0, _executes)


def _executes(
    execute: Callable[..., object], sql: object, values: object, many: bool, context: Any
) -> object:
    if sql == "BEGIN" and not context["connection"].is_in_memory_db():
        sql = "BEGIN IMMEDIATE"
    return execute(sql, values, many, context)
