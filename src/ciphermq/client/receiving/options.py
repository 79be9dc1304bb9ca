"""Checks the arguments that the async and the blocking `Client.receiver` share."""

from __future__ import annotations

from typing import NamedTuple

from ciphermq._common import arguments, limits
from ciphermq.client.receiving.inbox_base import InboxBase


class ReceiverOptions(NamedTuple):
    """Checked arguments of `Client.receiver`."""

    queue: str
    name: str | None
    prefetch: int
    limit: int | None
    timeout: float | None
    max_payload: int
    exclusive: bool


def receiver_options(
    queue: object,
    name: object,
    inbox: object,
    prefetch: object,
    limit: object,
    timeout: object,
    max_payload: object,
    exclusive: object,
) -> ReceiverOptions:
    """Check the arguments of `Client.receiver`. Raises `UsageError` for a wrong one."""
    if inbox is not None and not isinstance(inbox, InboxBase):
        raise arguments.wrong("inbox", "a `ciphermq.Inbox` or a `ciphermq.PostgresInbox`", inbox)
    most = None if limit is None else arguments.count("limit", limit, 1)
    credit = min(arguments.count("prefetch", prefetch, 1), limits.MAX_CREDIT)
    return ReceiverOptions(
        arguments.name("queue", queue),
        None if name is None else arguments.name("name", name),
        min(credit, most or credit),
        most,
        arguments.optional_seconds("timeout", timeout),
        arguments.size("max_payload", max_payload),
        arguments.flag("exclusive", exclusive),
    )
