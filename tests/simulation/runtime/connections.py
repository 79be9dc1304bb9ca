"""Lets the simulation watch a SQLite connection whose class the product has chosen."""

from __future__ import annotations

from functools import cache
from typing import Any


def with_base(options: dict[str, Any], watcher: type) -> dict[str, Any]:
    """The arguments of `sqlite3.connect`, with `watcher` between their `factory` and SQLite."""
    factory = options.get("factory")
    return {**options, "factory": watcher if factory is None else _combined(factory, watcher)}


@cache
def _combined(factory: type, watcher: type) -> type:
    return type(factory.__name__, (factory, watcher), {})
