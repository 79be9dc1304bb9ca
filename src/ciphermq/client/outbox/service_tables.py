"""Checks whether a service's tables are in the Outbox's database, and whether they can be used.

Those tables exist only if a service uses the database. In PostgreSQL, a table counts as missing if
the role can't use it. Each check asks the database, because a service may start at any time.
"""

from __future__ import annotations

from typing import Final

from ciphermq.database import attempt_rows
from ciphermq.database.operations import FindTable, Operation

ATTEMPTS: Final = attempt_rows.TABLE
CLAIMS: Final = "ciphermq_claims"
SIGHTINGS: Final = "ciphermq_inbox_sighting"

_READ_AND_WRITE: Final = ("SELECT", "INSERT", "UPDATE", "DELETE")


def _is_on_search_path(table: str, *rights: str) -> Operation[bool]:
    checks = (f"has_table_privilege(to_regclass('{table}'), '{right}')" for right in rights)
    return bool((yield FindTable(table, f"SELECT 1 WHERE {' AND '.join(checks)}")))


def can_read_attempts() -> Operation[bool]:
    """Return whether this role can read a service's table of attempts."""
    return _is_on_search_path(ATTEMPTS, "SELECT")


def can_write_attempts() -> Operation[bool]:
    """Return whether this role can read and write a service's table of attempts."""
    return _is_on_search_path(ATTEMPTS, *_READ_AND_WRITE)


def can_read_claims() -> Operation[bool]:
    """Return whether this role can read a service's table of claims."""
    return _is_on_search_path(CLAIMS, "SELECT")


def can_add_sightings() -> Operation[bool]:
    """Return whether this role can insert into the table of sightings of a service's Inbox."""
    return _is_on_search_path(SIGHTINGS, "INSERT")
