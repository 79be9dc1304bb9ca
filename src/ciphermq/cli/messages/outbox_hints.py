"""The commands that ``ciphermq outbox`` tells an operator to run next.

Operators paste these commands. So each command is complete, is quoted for a shell, and names one
message and one receiver wherever the command allows that.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from ciphermq._common.hints import shell_words

if TYPE_CHECKING:
    from ciphermq.client.outbox.recovery.cancelling import SentCopy
    from ciphermq.client.outbox.status import KeyBacklog

_ADVICE = {
    "waiting": "see the relay's log",
    "sent": "see the logs of the receiver and the relay",
    "staged": "`ciphermq outbox resend` has not finished",
    "failed": "see why that message failed, and fix the cause",
    "rejected": "repair the receiver first",
    "done": "a relay of 2.0.0b4 has not released its key",
}
_PAUSED_ADVICE = (
    "the receiver has paused that message, or is still handling it, or has committed it and is "
    "handling a later one that travelled with it. The receiver's log has the reason for a pause"
)


class OutboxHints:
    """Writes the commands for one Outbox."""

    def __init__(self, database: str, *, is_postgres: bool) -> None:
        """Prepare commands for `database`, the file or address that the operator has typed."""
        self.login_note = ""
        """A note on how to supply the database's password, if the printed commands omit it."""
        self._database = shell_words(database)
        if is_postgres:
            self._hide_password(database)

    def _hide_password(self, address: str) -> None:
        """Keep a password out of the output, which ends up in tickets and logs."""
        from ciphermq.database.address import without_passwords

        if (public := without_passwords(address)) == address:
            return
        names = [name for name, value in os.environ.items() if value == address]
        if variable := next(filter(str.isidentifier, sorted(names)), None):
            self._database = f'"${variable}"'
        else:
            self._database = shell_words(public)
            self.login_note = (
                "these commands leave out the database's password: put it into PGPASSWORD or "
                "~/.pgpass, or export the whole address as DATABASE_URL"
            )

    def outbox(self, command: str, *words: str) -> str:
        """Return a ``ciphermq outbox`` command for this Outbox."""
        return " ".join(["ciphermq outbox", command, self._database, *map(shell_words, words)])

    def resend(self, to: str, since_ms: int) -> str:
        """Return the command that finishes an interrupted resend."""
        from ciphermq.crypto.pki import dates

        return self.outbox("resend", "--to", to, "--since", dates.to_text(since_ms))

    def of_key(self, key: KeyBacklog, retryable_for: set[str]) -> list[str]:
        """Return the lines that say which message holds up an ordering key, and what to do.

        `retryable_for` has the receivers for which that message can be retried.
        """
        from ciphermq.crypto.pki import dates

        first, status = key.first_id, key.first_status
        # If the message is stored once for several receivers, `--to` can't select one of them. So
        # add `--to` only for a single receiver.
        only_this_copy = ("--to", *key.receivers) if len(key.receivers) == 1 else ()
        cancel = self.outbox("cancel", first, *only_this_copy)
        retry = self.outbox("retry", first, *only_this_copy)
        can_retry = retryable_for.issuperset(key.receivers)
        steps = {}
        advice = _PAUSED_ADVICE if key.first_is_paused else _ADVICE[status]
        if key.first_due_ms and status in ("waiting", "sent"):
            status, advice = "delayed", f"it is due at {dates.to_text(key.first_due_ms)}"
            steps["to go on without it"] = cancel
        elif status == "rejected":
            steps["to have it handled"] = _dead("redrive", key.queue, key.receivers, first)
            if can_retry:
                steps["to replace its dead letter, if that is lost"] = retry
            steps["to go on without it"] = cancel
        elif status == "failed":
            steps["to see why"] = self.outbox("failed", "--json")
            if can_retry:
                steps["to send it again"] = retry
            steps["to go on without it"] = cancel
        elif status == "sent" and not key.first_is_paused:
            steps["to see if it is a dead letter"] = _dead("list", key.queue, key.receivers)
        elif status == "done":
            steps["to release the key"] = cancel
        receivers = ",".join(key.receivers)
        heading = f"  {key.held:,} behind {first} ({status}) for {receivers}: {advice}"
        return [heading, *(f"    {purpose}: {command}" for purpose, command in steps.items())]


def after_cancel(copies: list[SentCopy]) -> list[str]:
    """Return the lines that say how to drop the dead letters of cancelled messages."""
    headings = {
        True: "Now drop the dead letters. Otherwise the next redrive delivers these messages:",
        False: "If these messages are dead letters, drop them. Otherwise a redrive delivers them:",
    }
    lines = []
    for is_rejected, heading in headings.items():
        commands = [
            _dead("drop", copy.queue, copy.receivers, copy.message_id, "--yes")
            for copy in copies
            if copy.is_rejected == is_rejected
        ]
        if commands:
            lines += [heading, *(f"  {command}" for command in commands)]
    return lines


def _dead(command: str, queue: str, receivers: tuple[str, ...], *words: str) -> str:
    """Return a ``ciphermq dead`` command with an identity that can read the messages' ids."""
    from ciphermq.protocol.ids import DEAD_PREFIX, group_owner

    reader = group_owner(receivers[0]) or receivers[0]  # a group's owner can decrypt its messages
    # A name that begins with "-" would be taken for an option. So name the dead-letter queue
    # instead, which the command accepts too.
    if queue.startswith("-"):
        queue = DEAD_PREFIX + queue
    return shell_words("ciphermq", "dead", command, queue, *words, "--identity", reader)
