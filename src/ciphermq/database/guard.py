"""Keeps the application's code from ending a transaction early.

An Inbox entry, the row that records a message as done, is the first write of its transaction. An
early commit would store the entry without the rest of the handler's work. After an early rollback,
later writes would commit without the entry, and would commit again at each attempt. There are two
defences:

- The transaction declares a cursor ``WITH HOLD`` whose query fails. PostgreSQL runs that query at
  ``COMMIT``, so it refuses every commit until we have closed the cursor.
- The driver asks the guard before each statement (`guard_hooks`). The guard refuses SQL that would
  end the transaction, and everything once the transaction has ended. The server can't do this:
  it would need a setting of the session, which a pooler would hand to other clients.

The guard's statements are sent together with the library's own ``BEGIN`` and ``COMMIT``, and so
take no extra round trip. On a service's own connections, the Inbox entry is sent together with
``BEGIN`` too. This module only makes the decisions, and touches no connection.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from ciphermq._common.process.threads import thread_and_task
from ciphermq.errors import UsageError

DURABLE: Final = (
    "set_config('synchronous_commit', replace(current_setting('synchronous_commit'), 'off', 'on'),"
    " true), set_config('client_min_messages', 'warning', true)"
)
"""Columns of a ``SELECT`` that make this transaction's commit wait for the disk. Any value of
``synchronous_commit`` other than ``off`` is the administrator's choice, and stays. Warnings are
turned on because only a warning reports that a wait for the standby was cancelled.
"""

_DECLARE: Final = (
    "DECLARE ciphermq_guard NO SCROLL CURSOR WITH HOLD FOR"
    " SELECT current_setting('CipherMQ refuses this COMMIT, and commits when its block ends')"
)

_MAY_END: Final = re.compile(r"(?:^|;)\s*(?:abort|close|commit|end|prepare|rollback|--|/\*)", re.I)
_NOT_CODE: Final = re.compile(
    r"""(?<![\w$])e'(?:[^'\\]|\\.|'')*+' | '[^']*' | "[^"]*" | --[^\n]* | /\*.*?(?:\*/|\Z)
    | (?<![\w$])(\$(?:[^\W\d]\w*)?\$).*?(?:\1|\Z)""",
    re.I | re.S | re.X,
)
_NO_SNAPSHOT: Final = re.compile(r"\s*(?:lock|set|show)\b", re.IGNORECASE)
_FUNCTION_BODY: Final = re.compile(r"\bbegin\s+atomic\b.*?(?:;\s*end\b|\Z)", re.I | re.S)
_ENDS: Final = re.compile(
    r"""(?:^|;)\s*(?: abort | commit | end | close\s+(?:all|ciphermq_guard) | prepare\s+transaction
    | rollback(?!(?:\s+(?:work|transaction))?\s+to\b) )\b""",
    re.I | re.X,
)
_READS: Final = re.compile(r"\s*select\b[^;]*\Z", re.I)
_WRITES_ROWS: Final = re.compile(
    r"""(?:^|[;()])\s*
    (?: (?:insert|merge|replace)\s+(?:into|or) | delete\s+from | update | truncate )\s""",
    re.I | re.X,
)


def code_of(sql: str) -> str:
    """Return `sql` without its literals, quoted names and comments."""
    return _NOT_CODE.sub(" ", sql)


def writes_rows(sql: str) -> bool:
    """Return whether `sql` has a statement that changes rows, even after or inside a ``WITH``. What
    a function or a procedure does is not seen.
    """
    return not _READS.match(sql) and bool(_WRITES_ROWS.search(code_of(sql)))


def ends_transaction(sql: str) -> bool:
    """Whether a statement in `sql` ends the transaction, or closes the guard's cursor."""
    if (_MAY_END.search(sql) if ";" in sql else _MAY_END.match(sql)) is None:
        return False
    return _ENDS.search(_FUNCTION_BODY.sub(" ", code_of(sql))) is not None


def takes_snapshot(sql: str) -> bool:
    """Return whether a statement may make PostgreSQL take the transaction's snapshot. Declaring the
    guard's cursor does that too.
    """
    return _NO_SNAPSHOT.match(code_of(sql)) is None


def broken() -> UsageError:
    """Return the error for a block that has ended its own transaction."""
    return UsageError(
        "the transaction was committed or rolled back inside its block, or a statement of it has "
        "failed. CipherMQ commits when the block or the handler ends: leave out `commit` and "
        "`rollback`, and put a savepoint around a statement that may fail"
    )


class JoinedWrite(NamedTuple):
    """A write that is sent in the same round trip as ``BEGIN``, as a prepared statement.

    The write returns one row if it has had its effect. Otherwise it changes nothing, and its caller
    uses ordinary statements instead.
    """

    prepare: str
    """The ``PREPARE`` statement. `PooledSession` tracks only one prepared statement, so all joined
    writes on a connection must use the same one.
    """
    execute: str
    """The ``EXECUTE`` statement. It is sent as part of a multi-statement string, which can't have
    parameters. So each value in it must be a number or hexadecimal digits.
    """


class PooledSession:
    """What a service's own connection pool adds to the transactions of one of its connections.

    That is the extra statements at the start and end of each transaction, and the session's state.
    The connection has this object as its attribute ``ciphermq_session``.
    """

    def __init__(self, settings: str, reset: str, *, may_join: bool) -> None:
        self.settings = settings
        """Statements that follow ``BEGIN``."""
        self.reset = reset
        """Statements that follow ``COMMIT`` or ``ROLLBACK``."""
        self.has_begun = False
        """Whether the connection's current borrower has begun a transaction, and the server has
        answered its ``BEGIN``.
        """
        self.is_reset = True
        self.may_join = may_join
        """Whether a `JoinedWrite` may be sent on this connection."""
        self.has_prepared = False
        """Whether the statement of the `JoinedWrite` has already been prepared in this session."""


class TransactionGuard:
    """Tracks one transaction, and decides which statements the application may send in it."""

    def __init__(self, *, cursor: bool, joined: JoinedWrite | None = None) -> None:
        """Create the guard. With `cursor`, it declares the cursor that makes an early ``COMMIT``
        fail. ``SET TRANSACTION`` is not possible after that declaration. `joined` is a write that
        is sent together with ``BEGIN``, if the connection allows that.
        """
        self.has_made_joined_write = False
        """Whether the write `joined` was sent together with ``BEGIN``, and has had its effect."""
        self._joined = joined
        self.opening: list[str] = []
        self.closing = [f"SELECT {DURABLE}"]
        if cursor:
            self.add_cursor()
        self.session: PooledSession | None = None
        self.is_returned: Callable[[], bool] = lambda: False
        """Whether the library may have returned the connection to its pool, for others to use."""
        self.is_off = False
        """Whether the guard is disabled. It is set at the commit, so that commit hooks can use the
        connection.
        """
        self.has_begun = False
        self.may_commit = False
        self.has_committed = False
        self.lacks_standby = False
        """Whether the commit's wait for the synchronous standby was cancelled."""
        self._has_ended = False
        self._has_refused = False
        self._owner = thread_and_task()

    def add_cursor(self) -> str:
        """Return the statement that declares the cursor which makes an early ``COMMIT`` fail, and
        arrange to close that cursor before our own commit.
        """
        self.opening.append(_DECLARE)
        self.closing.insert(0, "CLOSE ciphermq_guard")
        return _DECLARE

    def check(self, in_transaction: bool, sql: str = "") -> None:
        """Raise `UsageError` unless the application may send a statement."""
        if self._applies(in_transaction) and (self._has_ended or ends_transaction(sql)):
            # Remember the refusal, because the application may catch the error.
            self._has_refused = True
            raise broken()

    def check_whole(self, in_transaction: bool) -> None:
        """Raise `UsageError` unless the transaction can be committed."""
        self._applies(in_transaction)
        if self._has_ended or self._has_refused:
            raise broken()

    def script_for(self, command: str, in_transaction: bool) -> str | None:
        """Return the SQL script to send in place of a command of the database library, such as
        ``BEGIN`` or ``COMMIT``. Return None if the command is to be sent unchanged.
        """
        if command == "DEALLOCATE ALL" and self.session is not None:
            # The command deletes our prepared statement too. psycopg sends it after each rollback.
            self.session.has_prepared = False
        if not self._applies(in_transaction):
            return None
        if command.startswith("BEGIN"):
            if self.has_begun:
                self.check(in_transaction)
                return None
            return self._script_for_begin(command)
        reset = [] if self.session is None else [self.session.reset]
        if command == "COMMIT" and self.may_commit and not (self._has_ended or self._has_refused):
            return "; ".join([*self.closing, "COMMIT", *reset])
        if command in ("COMMIT", "ROLLBACK"):
            self._has_ended = True
            return "; ".join(["ROLLBACK", *reset])
        return None

    def _script_for_begin(self, command: str) -> str:
        session = self.session
        if session is None or not session.may_join:
            self._joined = None
        if session is None:
            return "; ".join([command, *self.opening])
        # Mark the session as not reset, so that the pool closes the connection if this script
        # fails.
        session.is_reset = False
        statements = [command, session.settings, *self.opening]
        if self._joined is not None:
            if not session.has_prepared:
                session.has_prepared = True
                statements.append(self._joined.prepare)
            statements.append(self._joined.execute)
        return "; ".join(statements)

    def give_up_joining(self) -> bool:
        """After a script for ``BEGIN`` has failed, stop adding writes to such scripts.

        Returns whether the failed script included a write (a `JoinedWrite`). If so, the caller must
        repeat ``BEGIN``, which is then sent without the write. The write may have failed because
        the application has deallocated the prepared statement. If it had another permanent cause,
        the error recurs when the write is made as an ordinary statement, and is explained to the
        user there.
        """
        if self._joined is None or self.session is None or self.has_begun:
            return False
        self.session.may_join = False
        return True

    def sent(self, command: str, status: str) -> None:
        """Note that the script from `script_for` has run in place of `command`, and that its last
        statement has ended with `status`. Raises `UsageError` if `command` was a ``COMMIT`` that
        the guard has replaced with a rollback.
        """
        if self._joined is not None and not self.has_begun:
            self.has_made_joined_write = status == "SELECT 1"
        self.has_begun = True
        if self.session is not None:
            self.session.has_begun = True
            self.session.is_reset = not command.startswith("BEGIN")
        if command == "COMMIT":
            if self._has_ended:
                raise broken()
            self.has_committed = self.is_off = True

    def _applies(self, in_transaction: bool) -> bool:
        if self.is_off:
            return False
        self.has_begun |= in_transaction
        self._has_ended |= self.has_begun and not in_transaction
        return not (self._has_ended and self.is_returned() and thread_and_task() != self._owner)
