"""Warnings for operators about the stores, which the status and the page both show."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def store_warnings(engine: Mapping[str, Any], catalog: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each fault that the stats of an engine and a catalog show."""
    found = []
    if catalog.get("available") == 0:
        found.append("PostgreSQL is unreachable or read-only: the log has the reason")
    if count := engine.get("queues_recreated"):
        found.append(
            f"Queues that were gone from RabbitMQ and have lost their messages: {count}. "
            "The log names them"
        )
    if count := engine.get("repairs_refused"):
        found.append(
            f"Missing queues or exchanges that RabbitMQ refuses to declare again: {count}. "
            "The log has their names and the reason"
        )
    if engine.get("notices_refused"):
        found.append(
            "This server gets no notices of what other servers change: the log has the reason"
        )
    return found
