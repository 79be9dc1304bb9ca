"""``ciphermq queues delete --owner``: deletes all queues of a client that is retired."""

from __future__ import annotations

from typing import Any

from ciphermq._common import limits
from ciphermq.client.client import Client
from ciphermq.errors import NotFound, PreconditionFailed
from ciphermq.protocol.ids import DEAD_PREFIX, receipt_queue_owner, reply_queue_owner


async def delete_owned(
    client: Client, owner: str, *, if_empty: bool, if_unused: bool
) -> dict[str, int]:
    """Delete all queues of `owner`, and return how many messages each had.

    All queues are checked before any is deleted. So if one check fails, the owner still has all its
    queues and can keep working.
    """
    queues = [row async for row in client.rows("queues")]
    names = (owner, DEAD_PREFIX + owner)
    owned = [row for row in queues if row["owner"] == owner or row["name"] in names]
    if not owned:
        raise NotFound(f"{owner!r} owns no queue that this client may see")
    for row in owned:
        if if_unused and row["consumers"]:
            raise PreconditionFailed(f"{row['name']!r} still has a receiver: stop it first")
        if if_empty and _count(row) and not _is_receipt_or_reply_queue(row["name"]):
            raise PreconditionFailed(
                f"{row['name']!r} still has messages: let {owner!r} handle them, or purge them"
            )
    for row in queues if if_empty else ():
        await _check_receipts_read(client, row, owner)
    return {
        row["name"]: await client.delete_queue(
            row["name"],
            if_empty=if_empty and not _is_receipt_or_reply_queue(row["name"]),
            if_unused=if_unused,
        )
        for row in owned
    }


async def _check_receipts_read(client: Client, row: dict[str, Any], owner: str) -> None:
    """Raise `PreconditionFailed` if the queue `row` may hold unread receipts from `owner`.

    `owner` is being retired, so its certificate will probably be revoked next, which invalidates
    its receipts. A sender that has not read its receipt by then would wait for ever.
    """
    if (sender := receipt_queue_owner(row["name"])) in (None, owner) or not _count(row):
        return
    batches = await client.peek(row["name"], limits.MAX_PEEK)
    if len(batches) == limits.MAX_PEEK or any(each["sender"] == owner for each in batches):
        raise PreconditionFailed(
            f"{sender!r} has not read its receipts in {row['name']!r}, which would be void once "
            f"{owner!r} is revoked: run {sender!r} until it has"
        )


def _count(row: dict[str, Any]) -> int:
    return int(row["messages_ready"] + row["messages_unacked"] + row.get("messages_delayed", 0))


def _is_receipt_or_reply_queue(queue: str) -> bool:
    """Return whether `queue` is for receipts or replies, which only its owner has any use for."""
    return bool(receipt_queue_owner(queue) or reply_queue_owner(queue))
