"""Keeps the receipts of an Outbox that never runs again from filling the broker.

A program that only drains its Outbox ends before its last receipts come, and a script may use each
Outbox only once. So an Outbox without explicit `receipts` gives its queue of receipts a time to
live. The broker deletes expired receipts, and makes no dead letters of them. Such an Outbox resends
nothing because a receipt is missing, so it doesn't matter that one has expired.

The queues themselves count against the broker's limit too. So a relay that ends with all its
receipts deletes its queue, and a new Outbox deletes the abandoned queues of the same client. The
time to live marks those queues, so a service's queue is never deleted.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from ciphermq._common import limits
from ciphermq.client import queue_properties
from ciphermq.client.outbox.relay.relay_receipts import RelayClient
from ciphermq.client.queue_rows import list_queues
from ciphermq.database.operations import Operation, Sql
from ciphermq.errors import CipherMQError, NotFound, PreconditionFailed
from ciphermq.protocol import ids
from ciphermq.protocol.cmq2 import frames

UNCOLLECTED_RECEIPTS: Final = 90 * limits.DAY  # limit
"""How long the broker keeps the receipts for an Outbox without explicit `receipts`. Once a receipt
has waited half as long, a new Outbox of the same client may delete its queue.
"""

_DELETED_TOGETHER: Final = 10
"""How many queues one new Outbox deletes at most, since its first message waits for that."""

_DELETE_TIMEOUT: Final = 1.0
"""How long a closing relay waits for the deletion of its own queue."""


async def limit_receipts(client: RelayClient, queue: str) -> None:
    """Give a new queue of receipts its time to live, and delete some abandoned queues."""
    context, ttl_ms = client.context, round(UNCOLLECTED_RECEIPTS * 1000)
    if any(row.ttl_ms for row in await list_queues(context, prefix=queue, exact=True)):
        return
    await queue_properties.update_queue(context, queue, {"ttl_ms": ttl_ms})
    # A client may have many pages of such queues. Their names are random, so each new Outbox looks
    # at another sample: the first page, and the page behind its own queue.
    prefix, rows = ids.receipt_queue(context.name, ""), []
    for after in (None, (queue, 1)):
        rows += await list_queues(context, prefix=prefix, after=after)
    before_ms = client.confirmed_now_ms() - ttl_ms // 2
    abandoned = {
        row.name
        for row in rows
        if ids.receipt_queue_owner(row.name) and row.ttl_ms == ttl_ms
        if 0 < row.oldest_message_ms < before_ms
    }
    for name in sorted(abandoned)[:_DELETED_TOGETHER]:
        with suppress(NotFound, PreconditionFailed):  # another process was quicker, or reads it
            await context.request(frames.Delete, queue=name, if_unused=True)


def may_get_receipts() -> Operation[bool]:
    """Return whether the Outbox has any message for which a receipt could still matter."""
    tables = "watched", "waiting", "failed", "outcome"
    checks = (f"EXISTS (SELECT 1 FROM ciphermq_outbox_{table})" for table in tables)  # noqa: S608
    return bool((yield Sql(f"SELECT 1 WHERE {' OR '.join(checks)}")))


async def delete_own_queue(client: RelayClient, queue: str) -> None:
    """Try to delete the queue of an Outbox that awaits no receipt. The next relay declares it."""
    with suppress(CipherMQError, TimeoutError), client.context.store.removing(queue=queue):
        async with asyncio.timeout(_DELETE_TIMEOUT):
            await client.context.request(frames.Delete, queue=queue, if_unused=True)
