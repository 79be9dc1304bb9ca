"""Frees the SQLite locks that a failed call holds through its local variables.

An exception's traceback keeps the handler's variables alive, and with them any unfinished query or
open transaction. That may be on a connection that the service has never seen, such as one from
`sqlite3.connect`, aiosqlite or a second engine. The service keeps the exception until it has
recorded the failure, so it would wait for a lock that it keeps alive itself.
"""

from __future__ import annotations

import gc
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Final

from ciphermq._common.telemetry import local_variables
from ciphermq.client import sqlite_locks

_LOCK_WAIT: Final = 0.25
"""How many seconds another writer may need before we suspect the failed call of holding the lock.
A wrong suspicion costs one garbage collection, which is too slow to run after every failure.
"""


def free_locks(error: BaseException, file: Path) -> None:
    """Free the variables in the traceback of a call's `error`, if the database is locked."""
    if _is_locked(file):
        local_variables.remove_from(error)
        gc.collect()  # sessions, results and tasks are in reference cycles


def _is_locked(file: Path) -> bool:
    uri = f"{file.absolute().as_uri()}?mode=rw"
    try:
        with closing(sqlite3.connect(uri, uri=True, isolation_level=None)) as db:
            sqlite_locks.keep_trying(db, "BEGIN EXCLUSIVE", _LOCK_WAIT)
            db.execute("ROLLBACK")
    except sqlite3.Error as error:  # recording the failure reports an unusable database
        return sqlite_locks.is_busy(error)
    return False
