"""Copies key records and metadata from a server's SQLite catalog to the shared PostgreSQL one."""

from __future__ import annotations

import asyncio
from typing import Final

from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.errors import CatalogError, KeyRecordRolledBack
from ciphermq.server.catalog import PostgresCatalog, SqliteCatalog

_RETRY_DELAY: Final = 5.0

_log = get_logger("move")


async def copy_keys(source: SqliteCatalog, target: PostgresCatalog) -> int:
    """Copy the newest key record of each client and group, and return how many were copied.

    A record in `target` that is at least as new is kept.
    """
    there = {entry.client: entry.version for entry in await target.keys()}
    copied = 0
    for entry in await source.keys():
        record = await source.get_key(entry.client)
        if record is None or there.get(entry.client, -1) >= entry.version:
            continue
        try:
            await target.put_key(entry.client, entry.version, record)
        # The client has just registered a newer record at another server, so keep that one.
        except KeyRecordRolledBack:
            continue
        copied += 1
    return copied


async def copy_metadata(source: SqliteCatalog, target: PostgresCatalog) -> None:
    """Copy the batches' metadata. Each row is merged only once, however often this is called.

    While the database is unavailable, this waits for it.
    """
    group = 0
    outage = OutageLog(_log, "the metadata is copied")
    while True:
        try:
            name = await source.name()
            while (rows := await source.recorded(group)) is not None:
                await target.merge(name, group + 1, rows)
                group += 1
        except CatalogError as error:
            outage.warning("metadata can't be copied for now", reason=str(error))
            await asyncio.sleep(_RETRY_DELAY)
        else:
            outage.end()
            return
