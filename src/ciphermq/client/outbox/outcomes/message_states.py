"""Tells a message's state from the states of its copies, one for each route (destination).

`state_of` has the rules. An Outbox gives it the copies from its tables, and `InlineBroker` those
from its memory, so that an application's tests see the states of production.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple, Self

import msgspec

from ciphermq.client.outbox import row_states
from ciphermq.client.outbox.outcomes.remainders import decode_bits
from ciphermq.database.operations import Operation, Rows, Sql
from ciphermq.protocol import bitmap, ids

# ruff: noqa: S608 - only constants are put into statements

_HELD_DETAIL: Final = (
    "it is held until a relay finds that the earlier messages of its key have ended"
)


class MessageState(msgspec.Struct, frozen=True):
    """What an Outbox with receipts knows of one message.

    Attributes:
        message_id: The message's id.
        status: While a receipt is missing, `waiting` (to be sent) or `sent`. After that, `failed`
            if a receipt never came, else `rejected` if a receiver has rejected the message, else
            `done`. It is `unknown` if the message's transaction is not committed, if it was sent
            with `receipts=False`, or if its receipts are no longer kept.
        attempts: How often it has been sent, as long as a receipt is missing.
        owing: The clients and groups whose receipt is missing.
        receipts: The signed receipts that have come, for `verify_receipt`.
        code: Why it has failed, as in `FailedMessages`; otherwise empty.
        detail: The text of that error. A failed message that was sent may nevertheless have been
            handled. For a waiting message, the text says whether it waits for an earlier message
            with its `key`.
    """

    message_id: str
    status: Literal["waiting", "sent", "done", "rejected", "failed", "unknown"]
    attempts: int = 0
    owing: tuple[str, ...] = ()
    receipts: tuple[bytes, ...] = ()
    code: str = ""
    detail: str = ""

    def __repr__(self) -> str:
        # Leave the receipts out, because each takes kilobytes.
        shown = (name for name in self.__struct_fields__ if name != "receipts")
        return f"MessageState({', '.join(f'{name}={getattr(self, name)!r}' for name in shown)})"


class OwedCopy(NamedTuple):
    """A copy of a message that still lacks its receipt."""

    receivers: tuple[str, ...]
    attempts: int = 0
    is_held: bool = False
    """Whether the copy waits for an earlier message with its ordering key."""


class FailedCopy(NamedTuple):
    """A copy of a message that has failed or was cancelled."""

    code: str
    detail: str


class AnsweredCopy(NamedTuple):
    """A copy of a message that its receiver has reported as done, or else as rejected."""

    is_done: bool
    receipt: bytes | None = None
    """The signed receipt, or None under `InlineBroker`, which signs nothing."""


@dataclass(slots=True)
class MessageCopies:
    """All known copies of one message."""

    owed: list[OwedCopy] = field(default_factory=list)
    failed: list[FailedCopy] = field(default_factory=list)
    answered: list[AnsweredCopy] = field(default_factory=list)

    @classmethod
    def from_rows(cls, rows: Rows, index: int) -> Self:
        """Decode the rows of the statement in `states`, for the message with this `index`.

        Each row has a bitmap of messages. What its other columns mean depends on its kind::

            kind        number                      text                        receipt
            owed, held  the attempts                the receivers, with commas
            failed                                  the code, and the detail
            answered    1 if done, 0 if rejected                                the receipt, if kept
        """
        copies = cls()
        for kind, bits, number, text, receipt in rows:
            if not decode_bits(bits) >> index & 1:
                continue
            if kind in ("owed", "held"):
                receivers = tuple(text.split(","))
                copies.owed.append(OwedCopy(receivers, attempts=number, is_held=kind == "held"))
            elif kind == "failed":
                code, _, detail = text.partition(" ")
                copies.failed.append(FailedCopy(code, detail))
            elif receipt is not None:  # an outcome counts only while its receipt is kept
                copies.answered.append(AnsweredCopy(is_done=bool(number), receipt=receipt))
        return copies


def state(message_id: str) -> Operation[MessageState]:
    """Return the state of a message, as `Outbox.state` describes."""
    base, index = ids.parse_message_id(message_id)
    (found,) = yield from states(base, 1 << index)
    return found


def states(base: bytes, bits: bitmap.Bitmap) -> Operation[list[MessageState]]:
    """Return the states of the messages `bits` of the row `base`."""
    # A relay may be moving a message between tables, so read all of them in one statement.
    rows = yield Sql(
        f"SELECT CASE WHEN receipts >= {row_states.RECEIPTS_HELD} THEN 'held' ELSE 'owed' END,"
        " unsettled,"
        # A parked job counts as sent, because it only waits for its time, like one at the broker.
        f" CASE WHEN attempts = 0 AND {row_states.IS_PARKED} THEN 1 ELSE attempts END,"
        " receivers, NULL::bytea FROM ciphermq_outbox_waiting w"
        " JOIN ciphermq_outbox_route r ON r.id = w.route WHERE w.id = $1::bytea"
        " UNION SELECT 'failed', bits, 0, code || ' ' || detail, NULL::bytea"
        " FROM ciphermq_outbox_failed WHERE id = $1::bytea"
        " UNION SELECT 'answered', bits, done, '',"
        # Use a subquery, because for a join PostgreSQL may read all receipts.
        " (SELECT data FROM ciphermq_outbox_receipt r WHERE r.id = o.receipt)"
        " FROM ciphermq_outbox_outcome o WHERE o.id = $1::bytea",
        base,
    )
    return [
        state_of(ids.message_id(base, index), MessageCopies.from_rows(rows, index))
        for index in bitmap.indices(bits)
    ]


def state_of(message_id: str, copies: MessageCopies) -> MessageState:
    """Return the state of a message with these copies.

    The copy that is furthest from being done decides: an owed one, then a failed one, and then a
    rejected one.
    """
    signed = (copy.receipt for copy in copies.answered if copy.receipt is not None)
    receipts = tuple(dict.fromkeys(signed))
    if copies.owed:
        attempts = max(copy.attempts for copy in copies.owed)
        return MessageState(
            message_id,
            "sent" if attempts else "waiting",
            attempts=attempts,
            owing=tuple(sorted({name for copy in copies.owed for name in copy.receivers})),
            receipts=receipts,
            detail=_HELD_DETAIL if any(copy.is_held for copy in copies.owed) else "",
        )
    if copies.failed:
        first = copies.failed[0]
        return MessageState(
            message_id, "failed", receipts=receipts, code=first.code, detail=first.detail
        )
    if not copies.answered:
        return MessageState(message_id, "unknown")
    are_done = all(copy.is_done for copy in copies.answered)
    return MessageState(message_id, "done" if are_done else "rejected", receipts=receipts)
