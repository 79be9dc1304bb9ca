"""Warns if the application's Alembic is too old to load CipherMQ's plug-in.

Without that plug-in, the migrations that Alembic generates would drop CipherMQ's tables.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Final

from ciphermq._common.telemetry import get_logger

VERSION_COLUMN: Final = "version_num"
"""The column that shows that Alembic manages a database. An application can choose the name and the
schema of Alembic's version table, but not the name of its column.
"""

_FIRST_WITH_PLUGINS: Final = (1, 18)

_log = get_logger("client")


@cache
def is_installed() -> bool:
    """Return whether an Alembic older than 1.18 is installed, without importing Alembic."""
    from importlib import metadata

    try:
        version = metadata.version("alembic")
    except metadata.PackageNotFoundError:
        return False
    return tuple(map(int, re.findall(r"\d+", version)[:2])) < _FIRST_WITH_PLUGINS


@cache
def warn_once() -> None:
    """Warn that `alembic revision --autogenerate` would drop the tables that CipherMQ creates.

    Alembic before 1.18 can't load the plug-in that hides these tables from it.
    """
    _log.warning(
        "CipherMQ creates its tables in a database that Alembic manages, and this Alembic's "
        "autogenerate would drop them with their messages",
        remedy="upgrade to Alembic 1.18 or later, or exclude the tables ciphermq_* with "
        "`include_name` in env.py",
    )
