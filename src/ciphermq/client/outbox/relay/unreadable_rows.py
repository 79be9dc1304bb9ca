"""Acts on the waiting rows that a relay's upkeep can't read, long before those rows are due.

A reminder may wait for months. If it failed only when it was due, nobody could add it again in
time. So a row that no machine will ever accept, because it is revoked or forged, fails at once. A
row whose private key is missing is only reported, because another machine may have that key.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from ciphermq._common.clock import now_ms
from ciphermq._common.telemetry import get_logger
from ciphermq.client.outbox import key_usage, row_locks
from ciphermq.client.outbox.outcomes import fail_where, numbers
from ciphermq.client.outbox.store import RelayDatabase
from ciphermq.database.operations import Operation, Sql
from ciphermq.errors import CipherMQError, KeyMissing, RowForged, SenderRevoked

# ruff: noqa: S608 - only numbers are put into statements

NEVER_READABLE: Final = (RowForged, SenderRevoked)
"""The errors that show that no machine will ever accept a row."""

_FAILED_TOGETHER: Final = 500

_log = get_logger("client")


class FailedPage(NamedTuple):
    """The result of failing a page of rows."""

    last_seq: int
    messages: int
    has_locked_rows: bool
    """Whether some rows have stayed, because another transaction has locked them."""


def fail_page(key_id: bytes, after: int, error: CipherMQError) -> Operation[FailedPage | None]:
    """Fail the next rows with the data key `key_id`, or return None if none follows `after`."""
    rows = yield Sql(
        "SELECT seq FROM ciphermq_outbox_waiting WHERE seq > $1::bigint AND data_key = $2::bytea"
        f" ORDER BY seq LIMIT {_FAILED_TOGETHER}",
        *(after, key_id),
    )
    return (yield from fail_rows([seq for (seq,) in rows], error)) if rows else None


def fail_rows(seqs: list[int], error: CipherMQError) -> Operation[FailedPage]:
    """Fail the waiting rows `seqs`, except those that another transaction has locked."""
    those = f"seq IN ({numbers(seqs)})"
    busy = yield from row_locks.lock(those)
    messages = yield from fail_where(row_locks.without(those, busy), error, now_ms())
    return FailedPage(max(seqs), messages, bool(busy))


def report(database: RelayDatabase, errors: Mapping[bytes, CipherMQError]) -> None:
    """Warn of the rows that may become readable later. `errors` has each data key's error.

    The missing keys are also recorded in the database, for `ciphermq outbox status`.
    """
    missing = [key_id for key_id, error in errors.items() if isinstance(error, KeyMissing)]
    recorded = database.read(key_usage.read_missing())
    if missing or recorded:
        database.write(key_usage.store_missing(missing))
    if not errors:
        return
    messages = database.read(key_usage.count_waiting())
    for code in sorted({error.code for error in errors.values()}):
        key_ids = [key_id for key_id, error in errors.items() if error.code == code]
        _log.warning(
            "this relay can't read some waiting messages: they stay in the outbox for now",
            outbox=database.place,
            messages=sum(messages.get(key_id, 0) for key_id in key_ids),
            code=code,
            reason=str(errors[key_ids[0]]),
        )
