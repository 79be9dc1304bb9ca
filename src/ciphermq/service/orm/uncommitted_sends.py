"""Warns when an application closes its own SQLAlchemy session without committing a send or a
cancellation.

Suppose that a FastAPI route commits its session, and sends a message afterwards. The route's
dependency then closes the session. That rolls the send back, and the message is lost without any
error.
"""

from __future__ import annotations

import sys
from functools import cache
from importlib import import_module
from typing import Any, Final

from ciphermq._common.telemetry import get_logger

_UNCOMMITTED: Final = "ciphermq_uncommitted"

_log = get_logger("client")


def note_send(db: Any) -> None:
    """Note that a message was sent in `db`, so that we can warn if its transaction ends without a
    commit. This applies only to a SQLAlchemy session that the application commits itself.
    """
    _note(db, "send")


def note_cancellation(db: Any) -> None:
    """Do what `note_send` does, for a job that was cancelled in `db`."""
    _note(db, "cancel")


def _note(db: Any, method: str) -> None:
    if hasattr(db, "get_bind"):
        session = db() if hasattr(db, "registry") else db  # a `scoped_session`
        session = getattr(session, "sync_session", session)
        # Skip a session that a service has made, and one that is bound to a connection. In both
        # cases the real commit is made outside the session, so its absence here means nothing.
        if "get_bind" not in vars(session) and not hasattr(session.bind, "in_transaction"):
            _listen()
            session.info.setdefault(_UNCOMMITTED, set()).add(method)


@cache
def _listen() -> None:
    event, sessions = import_module("sqlalchemy.event"), import_module("sqlalchemy.orm").Session
    event.listen(sessions, "after_commit", note_decision)
    event.listen(sessions, "after_rollback", note_decision)
    event.listen(sessions, "after_transaction_end", _ended)


def note_decision(session: Any) -> None:
    """Note that the application has explicitly committed or rolled back a session's outermost
    transaction, so that no warning about an uncommitted send is needed.
    """
    if not session.in_nested_transaction():
        session.info.pop(_UNCOMMITTED, None)


def _ended(session: Any, transaction: Any) -> None:
    if transaction.parent is not None:
        return
    methods = session.info.pop(_UNCOMMITTED, ())
    if sys.exception():
        return
    if "send" in methods:
        _log.warning(
            "a session was closed without a commit after `service.send`, so nothing is sent",
            remedy="unless an error has ended the session, send before the commit, or use "
            "`service.transaction()`",
        )
    if "cancel" in methods:
        _log.warning(
            "a session was closed without a commit after `service.cancel`, so the job still runs",
            remedy="unless an error has ended the session, cancel before the commit, or use "
            "`service.transaction()`",
        )
