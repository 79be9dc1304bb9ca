"""Turns the error of any driver into one of ours, which names the cause and the remedy."""

from __future__ import annotations

from typing import Final

from ciphermq.client.database.schema import TableSet
from ciphermq.errors import CipherMQError, UsageError

CONFLICTS: Final = ("40001", "40P01")
"""The SQLSTATEs of a serialisation failure and a deadlock: the transaction is to be repeated."""

_TEMPORARY: Final = ("08", "25006", "25P03", "40", "53", "55P03", "57", "58")
"""The beginnings of the SQLSTATEs of a lost connection, a standby, a conflict, a lack of resources,
a timeout, a shutdown and an I/O error."""

_LOST: Final = ("08", "25P03", "57P")
"""Those of them after which the connection is closed."""

APPLICATION: Final = "the application's database"
"""The place of an error on the application's own connection."""

_DISCONNECTED: Final = ("OperationalError", "InterfaceError", "InternalClientError")
"""What drivers call their error if the server has sent none."""


def original(error: BaseException) -> BaseException:
    """The driver's error inside that of Django or SQLAlchemy, whose text has the parameters."""
    while type(error).__module__.startswith(("django.", "sqlalchemy.")) and error.__cause__:
        error = error.__cause__
    return error


def sqlstate(error: BaseException) -> str:
    """PostgreSQL's code for the error; empty if it didn't come from the server."""
    error = original(error)
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or ""


def reason(error: BaseException) -> str:
    """The first line of the error's text: later ones may quote rows."""
    error = original(error)
    if isinstance(error, TimeoutError):
        return "no answer in time"
    return str(error).strip().partition("\n")[0] or type(error).__name__


def is_login_refused(error: BaseException) -> bool:
    """Whether the server refused the user or the password. PgBouncer has no code for that."""
    state = sqlstate(error)
    return state.startswith("28") or (state == "08P01" and "authentication failed" in reason(error))


def is_temporary(error: BaseException) -> bool:
    """Whether the same call may succeed later, without a person's help."""
    if is_login_refused(error):
        return False
    if state := sqlstate(error):
        return state.startswith(_TEMPORARY)
    error = original(error)
    names = [kind.__name__ for kind in type(error).__mro__]
    disconnected = any(name in names for name in _DISCONNECTED)
    # A wrong setting and a refused certificate are `ValueError`s too.
    return (disconnected or isinstance(error, OSError)) and not isinstance(error, ValueError)


def _is_lost(error: BaseException) -> bool:
    state = sqlstate(error)
    return is_temporary(error) and (not state or state.startswith(_LOST))


def explained(error: BaseException, tables: TableSet, place: str) -> CipherMQError:
    """Our error for a driver's, which came from the database at `place`."""
    state, name = sqlstate(error), tables.name
    if state == "25P02":
        return UsageError(
            f"an earlier statement of this transaction has failed, so the {name} can't be used in "
            "it: roll it back, or put a savepoint around a statement that may fail"
        )
    message = f"the {name} can't be used ({place}): {reason(error)}"
    if state in ("42P01", "42703"):
        message += f": {tables.remedy}"
    elif state == "42501":
        message += (
            f": grant the role SELECT, INSERT, UPDATE and DELETE on the tables ciphermq_{name}*; "
            "`create_tables()` needs CREATE on the schema"
        )
    elif state == "25006":
        message += ": the transaction is read-only, or the server is a standby"
    elif place == APPLICATION and _is_lost(error):
        # Otherwise a worker with one connection waits forever for a database that is long back.
        message += ": CipherMQ doesn't reconnect your connection, so use a new one"
    return tables.error(message, temporary=is_temporary(error))
