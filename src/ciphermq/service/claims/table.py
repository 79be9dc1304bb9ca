"""The table of claims (leases on messages), and the operations on one claim at a time.

A worker on PostgreSQL changes several claims in each statement, with the rule of `on_conflict`.

Claims have their own table and version, because older replicas would break if the Inbox's tables
changed: they insert without naming the columns, and refuse a higher schema version.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from ciphermq._common import limits
from ciphermq.database.operations import Operation, Sql

SERVICE_CLAIM: Final = 45.0  # limit
"""How long the claim (lease) on a message that is handled with `transaction=False` lasts without a
renewal. If a worker dies, another worker can repeat its call once the claim has expired.
"""

SCHEMA: Final = (
    """
    CREATE TABLE ciphermq_claims (
        message text PRIMARY KEY,
        holder text NOT NULL,
        expires_ms bigint NOT NULL
    )
    """,
)
"""The table's migrations."""

_INSERT: Final = "INSERT INTO ciphermq_claims VALUES ($1::text, $2::text, $3::bigint)"
_FIND: Final = "SELECT holder FROM ciphermq_claims WHERE message = $1::text"
_SET_EXPIRY: Final = """UPDATE ciphermq_claims SET expires_ms = $3::bigint
    WHERE message = $1::text AND holder = $2::text
"""
_DELETE: Final = "DELETE FROM ciphermq_claims WHERE message = $1::text AND holder = $2::text"


class Claim(NamedTuple):
    """A lease that gives one worker the sole right to call the handler for one message."""

    message: str
    """Identifies the message. The value is the same for each copy that its sender has resent."""
    holder: str
    """Identifies the worker that holds the claim: a random id, which is new at each start of the
    service.
    """


def on_conflict(now_ms: str) -> str:
    """Return the clause that decides who holds a claim if an ``INSERT`` finds one for the message.
    `now_ms` is an SQL expression for the time before which a claim has expired.

    The new claim replaces one that has expired or has the same holder. A worker may find its own
    claim if it could not delete that claim after an earlier call.

    If the clock was set back, the stored expiry lies too far in the future, and a dead worker's
    claim would block the message until then. So the clause shortens such a claim to the usual
    length, and leaves it to its holder. A live worker renews the claim within that time.
    """
    is_free = f"ciphermq_claims.holder = excluded.holder OR ciphermq_claims.expires_ms < {now_ms}"
    return (
        " ON CONFLICT (message) DO UPDATE SET expires_ms = excluded.expires_ms,"
        f" holder = CASE WHEN {is_free} THEN excluded.holder ELSE ciphermq_claims.holder END"
        f" WHERE {is_free} OR ciphermq_claims.expires_ms > excluded.expires_ms"
    )


def take(claim: Claim, now_ms: int, *, may_take_over: bool = True) -> Operation[bool]:
    """Store the claim (a lease on a message) and return True, or return False if another worker
    holds a claim on that message. Another worker's expired claim is replaced if `may_take_over` is
    true.
    """
    statement = _INSERT + on_conflict("$4::bigint")
    yield Sql(statement, *claim, now_ms + duration_ms(), now_ms if may_take_over else 0)
    return (yield from is_held(claim))


def renew(claims: Sequence[Claim], now_ms: int) -> Operation[None]:
    """Postpone the expiry of our claims on messages, even if they have already expired. A claim
    that another worker has taken over is left as it is.
    """
    for claim in claims:
        yield Sql(_SET_EXPIRY, *claim, now_ms + duration_ms())


def is_held(claim: Claim) -> Operation[bool]:
    """Return whether our claim is still stored, so that no other worker has taken it over."""
    return any(holder == claim.holder for (holder,) in (yield Sql(_FIND, claim.message)))


def release(claim: Claim) -> Operation[bool]:
    """Delete our claim on a message, and return whether we still held it.

    A worker that has taken over our expired claim may have finished and deleted its own. So a
    missing claim counts as lost too.
    """
    was_held = yield from is_held(claim)
    yield Sql(_DELETE, *claim)
    return was_held


def prune(now_ms: int) -> Operation[None]:
    """Delete the claims that expired over a day ago. A claim is left behind if its worker dies and
    its message is then purged.
    """
    before_ms = now_ms - limits.DAY * 1000
    yield Sql("DELETE FROM ciphermq_claims WHERE expires_ms < $1::bigint", before_ms)


def duration_ms() -> int:
    """Return how long a claim lasts after it was taken or renewed."""
    return int(SERVICE_CLAIM * 1000)
