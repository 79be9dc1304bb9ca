"""Warnings for operators about the catalog, which the status and the web page both show."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def store_warnings(catalog: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each fault that the stats of a catalog show."""
    found = []
    if catalog.get("available") == 0:
        found.append("PostgreSQL is unreachable or read-only: the log has the reason")
    return found
