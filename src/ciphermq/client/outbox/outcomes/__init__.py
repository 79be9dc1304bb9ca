"""Records what becomes of an Outbox's messages, and so decides when a sender may forget one.

A row of `ciphermq_outbox_waiting` has up to a batch of messages for one route (a destination). A
message for several destinations has a *copy* in a row of each route, and each copy ends by itself.
The row's bitmap `unsettled` has the messages that the sender must still deliver. The row, and with
it the payloads, is deleted when that bitmap is empty: see `remainders`.

A message that asks for a receipt leaves the bitmap in one of three ways. The broker's confirmation
is not among them, because a broker can lose what it has confirmed.

1. **Its receiver answers**, with a signed receipt that says "done" or "rejected".
   `relay.relay_receipts` verifies the receipt's signature and signer, `receipt_rules` decides which
   messages the receipt settles, and `settling` records them in `ciphermq_outbox_outcome`.
2. **It fails**, for example because it has expired or has used up its attempts: see `failures`.
   It moves to `ciphermq_outbox_failed`, where a late receipt can still settle it.
3. **It is cancelled**: see `cancellations`, and `job_cancellation` for `Service.cancel`.

Until then, the relay resends the message by the rules of `resending`. A payload can outlive its
waiting row. `retained.failed_payloads` keeps it for `Outbox.retry`, `rejected_messages` in case the
dead letter is lost, and `retained.kept_payloads` for `Outbox.resend`.

`pruning` deletes old receipts, together with the payloads of the last two kinds. After that, the
Outbox knows nothing of an answered message. A failed or cancelled message stays listed until
`recovery.failed_entries` removes its entry. Only the entries of `Service.cancel` are pruned.

Without an explicit `receipts`, a message leaves the waiting table as soon as the broker has
confirmed its batch: see `relay.sealed_batches`. By default, `watched_rows` then keeps it.

The operations work in both SQLite and PostgreSQL.
"""

from ciphermq.client.outbox.outcomes.cancellations import CancelledMessages, cancel
from ciphermq.client.outbox.outcomes.failures import (
    EXPIRED_AFTER_SENDING,
    FailedMessages,
    fail_where,
    failed,
    retry,
    retry_rejected,
)
from ciphermq.client.outbox.outcomes.message_states import MessageState, state
from ciphermq.client.outbox.outcomes.pruning import prune
from ciphermq.client.outbox.outcomes.remainders import by_row
from ciphermq.client.outbox.outcomes.routes import no_message_for, receivers_by_route, routes_where
from ciphermq.client.outbox.outcomes.settling import settle
from ciphermq.client.outbox.outcomes.statements import LOCK, numbers

__all__ = [
    "EXPIRED_AFTER_SENDING",
    "LOCK",
    "CancelledMessages",
    "FailedMessages",
    "MessageState",
    "by_row",
    "cancel",
    "fail_where",
    "failed",
    "no_message_for",
    "numbers",
    "prune",
    "receivers_by_route",
    "retry",
    "retry_rejected",
    "routes_where",
    "settle",
    "state",
]
