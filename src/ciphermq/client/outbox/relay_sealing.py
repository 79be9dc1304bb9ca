"""Seals the rows of an Outbox, with their ids and numbers."""

from __future__ import annotations

from ciphermq.client.outbox.relay_operations import BatchToStore, RouteStream
from ciphermq.client.outbox.row_reader import WaitingMessages
from ciphermq.client.sending.sealing import Route, Sealer
from ciphermq.protocol.numbering import Numbering, Run


def takes_numbers(sealer: Sealer, waiting: WaitingMessages) -> bool:
    """Whether these rows get numbers now. An honest broker drops or holds messages that expire or
    are delayed, so those get none."""
    first = waiting.rows[0]
    wanted = first.receipts or sealer.numbers
    return wanted and not (first.attempts or waiting.expires_ms or waiting.due_ms)


async def seal_rows(
    sealer: Sealer, waiting: WaitingMessages, route: Route, stream: RouteStream | None, token: str
) -> BatchToStore:
    """Seal rows as the next batch of `stream`, which is None if they need neither ids nor numbers.

    `token` names the queue for receipts. The result may have only the first row.
    """
    keys, rows = await sealer.keys(route.to), waiting.rows
    if stream is None:
        sealed = await sealer.seal(waiting.body(), route, keys, waiting.expires_ms)
        return BatchToStore(waiting, sealed.data, (), 0, None)
    numbered, following, runs = takes_numbers(sealer, waiting), stream.next, []
    for row in rows:
        runs.append(Run(row.id, row.count, following if numbered else row.first, row.skip))
        following += row.count * numbered
    if not waiting.encrypted:  # its messages get the batch's ids
        runs = [Run(b"", waiting.messages, stream.next)]
    _, receipts, again = rows[0].kind
    numbering = Numbering(
        stream.id, tuple(runs), stream.confirmed, token if receipts else "", again
    )
    sealed = await sealer.seal(waiting.body(), route, keys, waiting.expires_ms, numbering=numbering)
    if sealed.numbered:
        firsts = tuple(run.first for run in runs)
        return BatchToStore(
            waiting, sealed.data, firsts, stream.next, stream._replace(next=following)
        )
    if waiting.encrypted:
        # The first message has no space for the header. Its row keeps its ids as a batch's own.
        waiting = waiting._replace(rows=rows[:1])
        sealed = await sealer.seal(
            waiting.body(), route, keys, waiting.expires_ms, batch_id=rows[0].id
        )
    return BatchToStore(waiting, sealed.data, (0,), stream.next, None)
