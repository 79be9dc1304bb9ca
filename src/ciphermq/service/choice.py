"""Chooses the `ServiceDatabase` for a service's argument `database`."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from ciphermq._common import arguments, textfile
from ciphermq._common.database_urls import POSTGRES_SCHEME, SQLITE_PREFIX
from ciphermq._common.presence import is_dir
from ciphermq._common.telemetry import get_logger
from ciphermq.client.outbox.resending import Receipts
from ciphermq.errors import UsageError
from ciphermq.identity.identity import Identity
from ciphermq.service.database import ServiceDatabase
from ciphermq.service.sqlite.file_database import SqliteFileDatabase

if TYPE_CHECKING:
    from ciphermq.service.orm.sources import OrmSource

_KEPT: Final = 4
"""How many `ServiceDatabase` objects are cached for one service. The cache is bounded because a
test suite may create an engine for each test.
"""

_NAMES: Final = {"mysql": "MySQL", "mariadb": "MariaDB (MySQL)", "oracle": "Oracle"}

_LOGIN: Final = re.compile(r"(//)?[^/:]+:[^/]*@[^/]+/")
"""Matches `user:password@host/`, the beginning of a URL that lacks its scheme."""

_UNLIKE_A_FILE: Final = re.compile(r"psql\s|\$|\{\{|[A-Z_]+_UR[IL]$|[\w.-]+:\d+$")
"""Matches values that are unlikely to be file names: a `psql` command, an unexpanded variable, or
`host:port`.
"""

_log = get_logger("client")


def chooser(
    where: object,
    identity: Callable[[], Identity],
    receipts: Receipts,
    on_connect: Sequence[Callable[[Any], object]],
) -> Callable[[], ServiceDatabase]:
    """Return a function that gives the `ServiceDatabase` for `where`, the service's `database`
    argument. An ORM's engine is looked up anew at each call.
    """
    if (path := _sqlite_file(where)) is not None:
        file = SqliteFileDatabase(path, identity, receipts, on_connect)
        return lambda: file
    from ciphermq.service.orm import sources
    from ciphermq.service.postgres.database import PostgresDatabase
    from ciphermq.service.sqlite import alchemy_locking, django_locking
    from ciphermq.service.sqlite.orm_database import SqliteOrmDatabase

    if not sources.is_orm(where):
        server = PostgresDatabase(where, identity, receipts)
        return lambda: server

    @lru_cache(_KEPT)
    def database_of(source: OrmSource) -> ServiceDatabase:
        if source.vendor == "sqlite":
            return SqliteOrmDatabase(source, identity, receipts)
        if source.vendor == "postgresql":
            return PostgresDatabase(source, identity, receipts)
        raise _unsupported(source.vendor)

    if (alias := sources.django_alias(where)) is not None:
        django_locking.install(alias)
    else:
        alchemy_locking.install(where)
    return lambda: database_of(sources.source_of(where))


def _unsupported(vendor: str) -> UsageError:
    return UsageError(
        f"the service's `database` is {_NAMES.get(vendor, vendor)}, in which CipherMQ has no Inbox "
        "and no Outbox: use PostgreSQL or SQLite"
    )


def _sqlite_file(where: object) -> Path | None:
    """Return the SQLite file that `where` names, or None if `where` is not a file name."""
    if isinstance(where, str):
        where = SQLITE_PREFIX.sub("", where.strip())
        if (url := re.match(r"(\w+)[\w+]*://", where)) and url[1] in _NAMES:
            raise _unsupported(url[1])
        if re.match(r"[\w+]+://|\w+\s*=", where):
            return None
    elif not isinstance(where, os.PathLike):
        return None
    path = arguments.path("database", where)
    if not path.name or path.name == ":memory:":
        raise UsageError("`database` must name a file: a database in memory would lose messages")
    lacks_scheme = _LOGIN.match(str(path)) and not is_dir(path.parent)
    # A mistyped PostgreSQL URL must not be taken for a file name, because errors about that file
    # would quote the password.
    if lacks_scheme or re.search(f"{POSTGRES_SCHEME}:/", str(path)):
        raise UsageError(
            "give PostgreSQL's URL as text that begins with postgresql://, without `psql`, `jdbc:` "
            "or quotes"
        )
    if _UNLIKE_A_FILE.match(str(path)):
        _log.warning(
            "the service uses its `database` as the name of a SQLite file, although it looks like "
            "a command, a variable or a host: for PostgreSQL, give postgresql://user@host/name"
        )
    return textfile.with_home(path).absolute()
