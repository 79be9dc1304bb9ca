"""Removes entries from an Outbox's list of failed messages, in short transactions."""

from __future__ import annotations

from typing import Any, Final

from ciphermq.client.outbox.order import key_blockers, key_order
from ciphermq.client.outbox.outcomes import LOCK, numbers
from ciphermq.client.outbox.retained import failed_payloads
from ciphermq.client.outbox.store import OutboxStore
from ciphermq.database.operations import Operation, Sql, query

# ruff: noqa: S608 - only constants and numbers are put into statements

_FAILED_UNTIL: Final = f"at_ms <= $1::bigint AND {key_blockers.IS_FAILURE}"


def forget_failed(
    store: OutboxStore[Any], until_ms: int, *, keep_retryable: bool = False
) -> tuple[int, int]:
    """Remove failed entries, as `Outbox.forget_failed` describes.

    Returns how many messages were removed, and how many stay because of `keep_retryable`.
    """
    entries = f"SELECT seq FROM ciphermq_outbox_failed WHERE {_FAILED_UNTIL} ORDER BY seq"
    seqs = [seq for (seq,) in store.read(query(entries, until_ms))]
    stays = failed_payloads.retryable(store.now_ms()) if keep_retryable else "1 = 0"
    write = store.bulk_writer()
    counts = [write(_forget(some, until_ms, stays)) for some in key_order.pages(seqs)]
    write(_release_leftovers())
    return sum(removed for removed, _ in counts), sum(staying for _, staying in counts)


def _forget(seqs: list[int], until_ms: int, stays: str) -> Operation[tuple[int, int]]:
    yield Sql(LOCK)
    # Check the time again. The entry that counts a revoked receiver's missed messages is updated
    # with each message, so it may have got a later time since it was read.
    chosen = f"seq IN ({numbers(seqs)}) AND {_FAILED_UNTIL}"
    those = f"FROM ciphermq_outbox_failed AS f WHERE {chosen}"
    total, staying = yield from _count_messages(those, stays, until_ms)
    named = yield Sql(f"SELECT id {those} AND id IS NOT NULL AND code <> 'cancelled'", until_ms)
    yield from key_blockers.delete_with_failures(f"{chosen} AND NOT ({stays})", until_ms)
    yield Sql(f"DELETE {those} AND NOT ({stays})", until_ms)
    if bases := [base for (base,) in named]:
        yield from key_order.given_up(bases)
        yield from failed_payloads.release(bases)
    return total - staying, staying


def _count_messages(those: str, stays: str, until_ms: int) -> Operation[tuple[int, int]]:
    """Count all messages of `those` entries, and the messages that meet the condition `stays`."""
    ((total, staying),) = yield Sql(
        f"SELECT sum(count)::bigint, sum(CASE WHEN {stays} THEN count END)::bigint {those}",
        until_ms,
    )
    return total or 0, staying or 0


def _release_leftovers() -> Operation[None]:
    """Delete the payloads of failed messages that have no entry in the failed table any more.

    Release 2.0.0b2 leaves the payloads behind when it removes such entries.
    """
    yield Sql(LOCK)
    yield from failed_payloads.release()
