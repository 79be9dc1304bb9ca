"""Tracks whether a send in PostgreSQL has committed, by the id of its innermost subtransaction.

Any connection can ask for the status of that id. For SQLite we insert a marker row instead, but
that would not work here, for two reasons. Two open transactions can't both create the table for
such rows. And only the sender's connection, which may be asynchronous, would see an uncommitted
row.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Sequence
from contextlib import closing
from importlib import import_module
from typing import Any, Final, Self

from ciphermq._common.process import threads
from ciphermq.database import failures, private_attributes
from ciphermq.database.operations import Operation, Sql
from ciphermq.testing.inline.marks import CommitStatus, SendMark

# ruff: noqa: S608 - the statements contain only constants and numbers

_IDLE: Final = 0
_IN_TRANSACTION: Final = 2
"""libpq's transaction statuses in which a connection can run a query."""


def subtransaction_id() -> Operation[int]:
    """Return the id of the current subtransaction.

    PostgreSQL shows that id only in a row that the subtransaction has written. So this creates and
    deletes a large object, which needs no table and no privilege.
    """
    ((created,),) = yield Sql("SELECT lo_create(0)::bigint")
    ((short, outermost, _),) = yield Sql(
        "SELECT xmin::text::bigint, txid_current(), lo_unlink(oid) FROM pg_largeobject_metadata"
        " WHERE oid = $1::bigint::oid",
        created,
    )
    # A row's `xmin` has only the low 32 bits of the subtransaction's id. Work out the full id from
    # the 64-bit id of the outermost transaction.
    return int(outermost + (short - outermost) % 2**32)


class PostgresMark(SendMark):
    """Tracks a send's subtransaction.

    `xid` is the result of `subtransaction_id` on the driver's `connection`.
    """

    def __init__(self, connection: Any, xid: int) -> None:
        super().__init__()
        self.xid = xid
        self.address = _address_of(connection)
        self.place = tuple(self.address.items())
        self._library = str(failures.library(connection))
        self._connection = weakref.ref(connection)

    def read(self, marks: Sequence[Self]) -> list[CommitStatus]:
        xids = [each.xid for each in marks]
        query = (
            "SELECT string_agg(txid_status(id), ',' ORDER BY place)"
            f" FROM unnest(ARRAY{xids}::bigint[]) WITH ORDINALITY AS marks (id, place)"
        )
        answer = self._ask_sender(query) or self._ask_anew(query)
        return [CommitStatus(each) for each in answer.split(",")]

    def _ask_sender(self, query: str) -> str | None:
        """Run `query` on the sender's connection, or return None if that can't be done.

        Using the connection on which the message was sent saves opening a new one. The query must
        not leave a new transaction open, because the connection may be back in its pool.
        """
        used = self._connection()
        if self._library == "psycopg" and isinstance(used, import_module("psycopg").Connection):
            with used.lock:
                if used.pgconn.transaction_status in (_IDLE, _IN_TRANSACTION):
                    result = used.pgconn.exec_(query.encode())
                    return result.get_value(0, 0).decode() if result.ntuples else None
        if self._library == "psycopg2" and used is not None:
            status = used.info.transaction_status
            if status == _IN_TRANSACTION or (status == _IDLE and used.autocommit):
                with import_module("psycopg2.extensions").cursor(used) as cursor:
                    cursor.execute(query)
                    return str(cursor.fetchone()[0])
        return None

    def _ask_anew(self, query: str) -> str:
        """Run `query` on a new connection, and close that connection.

        An open connection would keep a fixture from dropping its database.
        """
        if self._library == "asyncpg":
            # The caller may be blocking its own event loop, so we use another thread.
            with threads.standard_pool(1, "ciphermq test") as thread:
                return thread.submit(asyncio.run, self._ask_asyncpg(query)).result()
        with closing(import_module(self._library).connect(**self.address)) as connection:
            cursor = connection.cursor()
            cursor.execute(query)
            return str(cursor.fetchone()[0])

    async def _ask_asyncpg(self, query: str) -> str:
        connection = await import_module("asyncpg").connect(**self.address, statement_cache_size=0)
        try:
            # The transaction keeps a pooler such as PgBouncer from switching us to another server
            # session in the middle of the query.
            async with connection.transaction():
                return str(await connection.fetchval(query))
        finally:
            await connection.close()


def _address_of(connection: Any) -> dict[str, Any]:
    """Return the arguments with which the driver's `connect` reaches the same database.

    We can't use the service's settings, because a test may send messages on a connection to another
    database.
    """
    library = failures.library(connection)
    if library == "asyncpg":
        address, login, tls = private_attributes.asyncpg_login(connection)
        host, port = address.rsplit("/.s.PGSQL.", 1) if isinstance(address, str) else address
        account = {name: getattr(login, name) for name in ("user", "password", "database")}
        return {"host": host, "port": int(port), "ssl": tls or False, **account}
    info = connection.info
    settings = info.get_parameters() if library == "psycopg" else info.dsn_parameters
    return {**settings, "password": info.password}
