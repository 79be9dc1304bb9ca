"""Turns the error of any driver into one of ours, which names the cause and the remedy."""

from __future__ import annotations

import re
import ssl
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

from ciphermq.database.schema import TableSet
from ciphermq.errors import CipherMQError, UsageError

CONFLICTS: Final = ("40001", "40P01")
"""The SQLSTATEs of a serialisation failure and a deadlock: the transaction is to be repeated."""

_LOST: Final = ("08", "25P03", "25P04", "57P")
"""The SQLSTATE prefixes of the temporary errors after which the connection is closed: a lost
connection, a transaction's timeouts, and a shutdown.
"""

_TEMPORARY: Final = (*_LOST, "25006", "40", "53", "55P03", "57", "580", "58P01", "58P02")
"""The SQLSTATE prefixes of all temporary errors, as of PostgreSQL 18. The others are for a standby,
a conflict, a lack of resources, a lock's or a statement's timeout, and an I/O error. Of the I/O
errors, only 58P03 is permanent: a file's name is too long.
"""

APPLICATION: Final = "the application's database"
"""The words for the database in an error message, if the error occurred on the application's own
connection.
"""

_DISCONNECTED: Final = ("OperationalError", "InterfaceError", "InternalClientError")
"""The names of the error classes that drivers raise for a connection failure without an error code
from the server.
"""

_LIBRARIES: Final = ("psycopg", "psycopg2", "asyncpg", "sqlalchemy", "django")
_NO_SLOT: Final = re.compile("too many (clients|connections)|remaining connection slots")

_WRONG_LOGIN: Final = ("22", "28", "3D", "3F", "42")
"""The SQLSTATE prefixes for a wrong setting, user, database or schema, and for a missing right."""

_WRONG_LOGIN_TEXT: Final = re.compile(
    r"(password|SASL|certificate) authentication failed|no password supplied|no pg_hba.conf entry"
    r'|pg_hba.conf rejects|(database|role) ".*" does not exist|not permitted to log in'
    r"|permission denied for database|no such database|certificate verify failed"
    r"|root certificate file|does not match host name|unsupported startup parameter"
    r"|alert (unknown ca|(bad|unsupported) certificate|certificate \w+)"
)
"""Recognises a wrong login by its text, because libpq reports no SQLSTATE while it connects, and a
proxy uses one SQLSTATE for all its refusals.
"""

_REFUSAL_TEXT: Final = re.compile("(FATAL|ERROR):  (?!the database system|terminating)")

_UNEXPLAINED: Final = "XX000"
"""The SQLSTATE for errors without a more specific code. Providers' proxies use it while they are
full, and so does PostgreSQL at a login while its disk is full ("could not write init file").
"""

_LACKS_SLOT: Final = "_ciphermq_may_lack_slot"
_CONCLUSIVE: Final = "_ciphermq_is_conclusive"


def original(error: BaseException) -> BaseException:
    """Return the driver's error inside a Django or SQLAlchemy error, whose own text may contain the
    statement's parameters.
    """
    while type(error).__module__.startswith(("django.", "sqlalchemy.")) and error.__cause__:
        error = error.__cause__
    return error


def sqlstate(error: BaseException) -> str:
    """Return PostgreSQL's code for the error, or empty text if the error didn't come from the
    server.
    """
    error = original(error)
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")


_REFUSED_ATTEMPT: Final = re.compile(r"connection to server at .*: Connection refused")


def reason(error: BaseException) -> str:
    """Return only the first line of the error's text, because later lines may quote rows."""
    error = original(error)
    if isinstance(error, TimeoutError):
        return "no answer in time"
    if sqlstate(error) == "08003" and isinstance(error.__cause__, ssl.SSLError):
        error = error.__cause__  # asyncpg says only that the connection was closed
    # If all addresses of a name fail, psycopg gives the last failure first, and then lists all.
    # The last address is often one that this machine can't use, such as IPv6.
    attempts = str(error).partition("Multiple connection attempts failed")[2]
    if not sqlstate(error) and (refusal := _REFUSED_ATTEMPT.search(attempts)):
        return refusal[0]
    return str(error).strip().partition("\n")[0] or type(error).__name__


def is_login_refused(error: BaseException) -> bool:
    """Return whether the server refused the user or the password. PgBouncer has no separate code
    for that, so its text is checked.
    """
    state = sqlstate(error)
    return state.startswith("28") or (state == "08P01" and "authentication failed" in reason(error))


def is_temporary(error: BaseException) -> bool:
    """Whether the same call may succeed later, without a person's help."""
    if is_login_refused(error):
        return False
    if state := sqlstate(error):
        return state.startswith(_TEMPORARY) or _ends_session(error)
    error = original(error)
    names = [kind.__name__ for kind in type(error).__mro__]
    disconnected = any(name in names for name in _DISCONNECTED)
    # A wrong setting or a refused certificate may raise a connection error or an `OSError` too. But
    # such an error is also a `ValueError`, and is not temporary.
    return (disconnected or isinstance(error, OSError)) and not isinstance(error, ValueError)


def _ends_session(error: BaseException) -> bool:
    """Return whether the server has ended the session with a fatal error of no specific code."""
    error = original(error)
    fields = getattr(error, "diag", error)
    names = ("severity_nonlocalized", "severity_en", "severity")
    is_fatal = any(getattr(fields, name, None) in ("FATAL", "PANIC") for name in names)
    return is_fatal and sqlstate(error) == _UNEXPLAINED


def is_timeout(error: BaseException) -> bool:
    """Return whether a driver or a pool has timed out. Each has its own error class for that."""
    is_named = re.search("timeout expired|no answer in time", reason(error))
    return bool(is_named) or "Timeout" in type(original(error)).__name__


def is_wrong_login(error: BaseException) -> bool:
    """Return whether a login error shows that a person has to change something."""
    if isinstance(error, CipherMQError):
        return not getattr(error, "temporary", False)
    is_named = bool(_WRONG_LOGIN_TEXT.search(reason(error)))
    return is_named or is_login_refused(error) or sqlstate(error).startswith(_WRONG_LOGIN)


def is_temporary_at_login(error: BaseException) -> bool:
    """Return whether a later login may succeed. Unknown refusals are assumed to be temporary."""
    may_end = bool(sqlstate(error)) or is_timeout(error) or is_temporary(error)
    return may_end and not is_wrong_login(error)


def may_lack_slot(error: BaseException) -> bool:
    """Return whether a login may have failed because too many connections are open. A full pooler
    refuses with an error of its own, or doesn't answer.
    """
    if isinstance(error, CipherMQError):
        return getattr(error, _LACKS_SLOT, False)
    is_refusal = sqlstate(error) in ("53300", "08004", "08P01", _UNEXPLAINED)
    is_refusal = is_refusal or bool(_REFUSAL_TEXT.search(reason(error)))
    return (is_refusal or is_timeout(error)) and not is_wrong_login(error)


def failed_login(tables: TableSet, message: str, errors: Sequence[BaseException]) -> CipherMQError:
    """Return our error for a login that has failed at every host. `errors` are the driver's errors
    for those hosts.
    """
    failure = tables.error(message, temporary=any(map(is_temporary_at_login, errors)))
    setattr(failure, _LACKS_SLOT, any(map(may_lack_slot, errors)))
    return failure


def explained_login(error: BaseException, tables: TableSet, place: str) -> CipherMQError:
    """Return our error for a failure of the application's pool or engine to connect."""
    return failed_login(tables, str(explained(error, tables, place)), [error])


def conclusive(error: CipherMQError) -> CipherMQError:
    """Mark an error that says that an outage won't end by itself, and return the error.

    Python chains such an error to the outage's error if it is raised in an `except` block. `causes`
    doesn't look behind a marked error, so that the error is never taken for the outage.
    """
    setattr(error, _CONCLUSIVE, True)
    return error


def causes(error: BaseException) -> list[BaseException]:
    """Return the error with all its causes, contexts and group members, recursively."""
    found, met = [error], {id(error)}
    for each in found:  # the list grows during the loop
        if getattr(each, _CONCLUSIVE, False):
            continue
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        for cause in (each.__cause__ or each.__context__, *members):
            if cause is not None and id(cause) not in met:
                met.add(id(cause))
                found.append(cause)
    return found


def library(instance: object) -> str | None:
    """Return the name of the database library that defines the object's class or a base class."""
    return _library_of(type(unwrapped(instance)).__mro__)


@lru_cache(maxsize=256)
def _library_of(classes: tuple[type, ...]) -> str | None:
    packages = (kind.__module__.partition(".")[0] for kind in classes)
    return next((package for package in packages if package in _LIBRARIES), None)


def unwrapped(instance: Any) -> Any:
    """Return the object inside a monitoring agent's transparent proxy, or else `instance`
    itself."""
    while instance.__class__ is not type(instance) and hasattr(instance, "__wrapped__"):
        instance = instance.__wrapped__
    return instance


def is_database_failure(error: BaseException) -> bool:
    """Return whether the error or any cause of it is a database library's temporary failure."""
    return any(library(each) and is_temporary(each) for each in causes(error))


def is_read_only(error: BaseException) -> bool:
    """Return whether the error or any cause of it is a standby's refusal of a write."""
    return "25006" in map(sqlstate, causes(error))


def is_locked(error: BaseException) -> bool:
    """Return whether the error or any cause of it says that a wait for a lock has timed out."""
    return "55P03" in map(sqlstate, causes(error))


def is_full(error: BaseException) -> bool:
    """Whether the server has said that it has no disk space or no connection left."""
    if state := sqlstate(error):
        return state in ("53100", "53300")
    # libpq reports no SQLSTATE while it connects, so check the text.
    return bool(library(error) and is_lost(error) and _NO_SLOT.search(reason(error)))


def is_lost(error: BaseException) -> bool:
    """Return whether the error may mean that a connection has ended, or could not be made."""
    state = sqlstate(error)
    return is_temporary(error) and (not state or state.startswith(_LOST) or _ends_session(error))


def lacks_standby(tables: TableSet) -> CipherMQError:
    """Return the error for a commit whose wait for the synchronous standby was cancelled."""
    return tables.error(
        f"the {tables.name}'s commit has not reached the synchronous standby, since its wait was "
        "cancelled: a failover can still lose it",
        temporary=True,
    )


def explained(error: BaseException, tables: TableSet, place: str) -> CipherMQError:
    """Translate a driver's error into ours, with a remedy. `place` names the database."""
    state, name = sqlstate(error), tables.name
    if state == "25P02":
        return UsageError(
            f"an earlier statement of this transaction has failed, so the {name} can't be used in "
            "it: roll it back, or put a savepoint around a statement that may fail"
        )
    message = f"the {name} can't be used ({place}): {reason(error)}"
    if state in ("42P01", "42703"):
        message += f": {tables.remedy}"
    elif state == "3F000":
        message += ": create the schema that `search_path` names, and grant the role USAGE on it"
    elif state == "42501":
        message += (
            f": grant the role SELECT, INSERT, UPDATE and DELETE on the tables ciphermq_{name}*; "
            "`create_tables()` needs CREATE on the schema"
        )
    elif state == "23505" and name == "outbox" and "_pkey" in reason(error):
        message += (
            ": the table's sequence is behind its rows, as after a move by logical replication. "
            "Advance it with `setval`, or start a relay as the table's owner"
        )
    elif state == "55P03":
        message += ": another transaction holds a lock, so try again once it has ended"
    elif state == "25006":
        message += ": the transaction is read-only, or the server is a standby"
    elif place == APPLICATION and is_lost(error):
        # Without this hint, a worker that keeps one connection would retry on it forever, long
        # after the database is back.
        message += ": if you have made this connection yourself, use a new one"
    return tables.error(message, temporary=is_temporary(error))
