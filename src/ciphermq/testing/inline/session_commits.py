"""Notices when the application forgets to commit a SQLAlchemy session inside a test's transaction.

The database can't show that mistake, because the test's transaction never commits anyway.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any, Final

from ciphermq.testing.inline.marks import CommitStatus
from ciphermq.testing.inline.queues import RecordedWrite
from ciphermq.testing.inline.sending import session_of

_UNCOMMITTED: Final = "ciphermq_inline_uncommitted"


def require_commit(db: Any, write: RecordedWrite) -> None:
    """Count a send or a cancellation as committed only after `db.commit()`.

    `db` is a session that is bound to the test's connection.
    """
    session = session_of(db)
    if _commits_otherwise(db) or _commits_otherwise(session):
        return
    if _UNCOMMITTED not in session.info:
        session.info[_UNCOMMITTED] = []
        listen = import_module("sqlalchemy.event").listen
        listen(session, "after_commit", _committed)
        listen(session, "after_transaction_end", _ended)
    write.is_in_test_transaction = False
    session.info[_UNCOMMITTED].append(write)


def _commits_otherwise(session: object) -> bool:
    """Return whether something other than the session's ordinary `commit` commits its work. That is
    so if a service has made the session, or if the test has replaced its `commit`.
    """
    replaced = getattr(session, "__dict__", {})
    if "get_bind" in replaced:
        return True
    # A service replaces `commit` during its transaction, and afterwards assigns the original method
    # to the instance. That attribute must not count as a replacement by the test.
    own_commit = getattr(type(session), "commit", None)
    return "commit" in replaced and getattr(replaced["commit"], "__func__", None) is not own_commit


def _take(session: Any) -> list[RecordedWrite]:
    writes: list[RecordedWrite] = session.info.get(_UNCOMMITTED, [])
    session.info[_UNCOMMITTED] = []
    return writes


def _committed(session: Any) -> None:
    if not session.in_nested_transaction():
        for write in _take(session):
            write.is_in_test_transaction = True


def _ended(session: Any, transaction: Any) -> None:
    # After a commit, our `after_commit` listener has already emptied the session's list of
    # uncommitted writes. So writes that are still listed when the outermost transaction ends were
    # rolled back. The exception is a session that a service commits, where the `after_commit`
    # listeners run later than this function.
    if transaction.parent is None and not _commits_otherwise(session):
        for write in _take(session):
            write.mark.status = CommitStatus.ROLLED_BACK
