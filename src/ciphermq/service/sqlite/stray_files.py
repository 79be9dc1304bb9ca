"""Keeps a script in another directory from sending into a second SQLite file.

A relative path starts at the current directory. A cron job that imports a service from elsewhere
would create a database whose messages no worker sends. So a program that doesn't run the service
creates an Outbox at a relative path only in the directory from which the service was imported. A
worker may create it anywhere, because that worker also sends its messages.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

from ciphermq._common import textfile
from ciphermq._common.database_urls import SQLITE_PREFIX, sqlite_uri
from ciphermq._common.presence import exists
from ciphermq.errors import UsageError
from ciphermq.service.database import ServiceDatabase
from ciphermq.service.sqlite.database import SqliteDatabase


class StrayFileCheck:
    """Checks the database of a service that is not running in this process."""

    def __init__(self, where: object, module: Mapping[str, Any]) -> None:
        """`where` is the service's `database`, and `module` the globals of the service's module."""
        self._where = where
        self._passed: ServiceDatabase | None = None
        self._home: Path | None = None
        """The directory from which the module was imported, or None for a prompt or a notebook."""
        if file := module.get("__file__"):
            package = module.get("__package__")
            depth = package.count(".") + 1 if package else 0
            self._home = Path(file).absolute().parent.joinpath(*[".."] * depth)

    def check(self, database: ServiceDatabase) -> None:
        """Raise `UsageError` if using `database` would create an Outbox in another directory."""
        if database is self._passed or not isinstance(database, SqliteDatabase):
            return
        if self._home is not None and (name := self._relative_name(database.orm)):
            file = database._file()  # noqa: SLF001 - it is private only outside this package
            if file.resolve() != (self._home / name).resolve() and _lacks_outbox(file):
                raise UsageError(
                    f"the service's database {name!r} is a relative path, and no worker has used "
                    f"{file}, so its messages might never be sent: give an absolute path, or run "
                    "this program in the worker's directory once the worker has started"
                )
        self._passed = database

    def _relative_name(self, orm: Any) -> str | None:
        """Return the file's name as the application has given it, if that is a relative path."""
        if orm is None:
            given: Any = self._where
        else:
            given = orm.engine.url.database if hasattr(orm, "engine") else orm.file
        name = SQLITE_PREFIX.sub("", os.fspath(given or "").strip()).removeprefix("file:")
        is_in_memory = ":memory:" in name or "mode=memory" in name
        return None if is_in_memory or textfile.with_home(Path(name)).is_absolute() else name


def _lacks_outbox(file: Path) -> bool:
    # The file may exist, because the application's own connection has just created it.
    if not exists(file):
        return True
    try:
        with closing(sqlite3.connect(sqlite_uri(file, "rw"), uri=True, timeout=0)) as db:
            tables = db.execute("SELECT 1 FROM sqlite_master WHERE name LIKE 'ciphermq%'")
            return not tables.fetchall()
    except sqlite3.Error:
        return False  # a locked file is in use, and the send reports an unusable one
