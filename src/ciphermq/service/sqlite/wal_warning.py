"""Warns a worker whose ORM has a SQLite file without WAL, and names the lines that switch it on.

We don't switch the file ourselves, because the application's backups may be plain copies.
"""

from __future__ import annotations

import sqlite3
from functools import cache
from pathlib import Path
from typing import Final

from ciphermq._common.telemetry import get_logger
from ciphermq.database.sqlite import sqlite_wal
from ciphermq.service.orm import flask_apps
from ciphermq.service.orm.sources import DjangoSource, OrmSource

# Each piece of code is one line with single quotes, so that it can be pasted from either format of
# the log.
_PRAGMA: Final = "'PRAGMA journal_mode = WAL'"
# With the driver's `autocommit=False`, even a new connection has a transaction open, in which
# SQLite refuses the switch. That driver's next commit would fail without a new transaction.
_LISTENER: Final = (
    "'connect', lambda raw, _: raw.executescript("
    f"'COMMIT; PRAGMA journal_mode = WAL; BEGIN' if raw.in_transaction else {_PRAGMA})"
)

_log = get_logger("client")


def warn_unless_wal(source: OrmSource, file: Path, connection: sqlite3.Connection) -> None:
    """Advise WAL for a file that lacks it, unless WAL would lose commits in that file."""
    if not (sqlite_wal.warn_if_shared(file, connection) or sqlite_wal.is_in_wal(connection)):
        _warn_once(file, *_setting_for(source))


def _setting_for(source: OrmSource) -> tuple[str, str]:
    """Return where the application must add code to use WAL, and that code."""
    if isinstance(source, DjangoSource):
        return (
            f"to the OPTIONS of DATABASES[{source.alias!r}] in settings.py",
            f"'init_command': {_PRAGMA},",
        )
    listen = "from sqlalchemy import event; event.listen"
    if flask_apps.is_extension(getattr(source.sessions, "kw", {}).get("db")):
        return (
            "after db.init_app(app), first in a block `with app.app_context():`",
            f"{listen}(db.engine, {_LISTENER})",
        )
    return "after create_engine", f"{listen}(engine, {_LISTENER})"


@cache
def _warn_once(file: Path, where: str, code: str) -> None:
    _log.warning(
        "the database's file is not in WAL mode, so a long read holds up jobs, and fails writes "
        'with "database is locked"',
        file=str(file),
        remedy="WAL needs a local disk, a mounted directory rather than a mounted file, and "
        "backups by `VACUUM INTO` rather than `cp`. If you have those, stop the site for the first "
        f"switch, add this code {where}, and start one process before the others",
        code=code,
    )
