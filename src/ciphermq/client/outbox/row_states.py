"""The states of a row in `ciphermq_outbox_waiting`: their names, their stored values and their SQL.

The column `again_ms` holds either a time or one of four special values::

    again_ms   state         meaning
    -2         held          The row waits for an earlier message with the same ordering key.
    -1         unconfirmed   The row asks for no receipt, and its batch awaits the broker's
                             confirmation.
     0         to send       The relay puts the row into one of its next batches.
     1         lost          `sent_ms` is 0. The row has no usable copy at the broker, and the
                             relay's next review marks it for sending.
     1         parked        `sent_ms` is `-due_ms`. The row is a distant job, which stays in the
                             Outbox for now: see `parking`. Releases before 2.0.0 take it for lost.
    a time     sent          The row awaits a receipt, and may be sent again from this time on.
                             `sent_ms` is when it last entered its queue, or will when it is due.

Relays of all releases share these values. The partial indexes of the migrations repeat
`IS_TO_SEND` and `AWAITS_RECEIPT`, and SQLite uses such an index only for a condition that is
written the same way.
"""

from __future__ import annotations

from typing import Final

HELD: Final = -2
UNCONFIRMED: Final = -1
TO_SEND: Final = 0
LOST: Final = 1

# --- conditions ---------------------------------------------------------------------------------

IS_HELD: Final = f"again_ms = {HELD}"
IS_NOT_HELD: Final = f"again_ms >= {UNCONFIRMED}"
IS_TO_SEND: Final = f"again_ms = {TO_SEND}"

AWAITS_RECEIPT: Final = f"again_ms > {TO_SEND}"
"""The row is sent, lost or parked."""

IS_PARKED: Final = f"(again_ms = {LOST} AND sent_ms < 0)"
IS_SENT: Final = f"again_ms > {LOST}"
IS_SENT_OR_LOST: Final = f"{AWAITS_RECEIPT} AND sent_ms >= 0"

MAY_BE_SENT_AGAIN: Final = f"again_ms >= {TO_SEND}"
"""The row is neither held nor unconfirmed."""

# --- assignments --------------------------------------------------------------------------------

SET_HELD: Final = f"again_ms = {HELD}"
SET_TO_SEND: Final = f"again_ms = {TO_SEND}"
SET_LOST: Final = f"sent_ms = 0, again_ms = {LOST}"
SET_PARKED: Final = f"sent_ms = -due_ms, again_ms = {LOST}"

SET_NEVER_SENT: Final = f"sent_ms = 0, {SET_TO_SEND}"
"""The row is to be sent, and no longer shows when it was sent before."""
