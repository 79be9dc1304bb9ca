"""Stores a service's claims (leases on messages) in PostgreSQL. The statements run on the Inbox's
own connection, and expiry follows the server's clock.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from typing import Final

from ciphermq.client.database import failures
from ciphermq.client.database.connection import OwnConnection
from ciphermq.client.database.login import DatabaseLogin
from ciphermq.client.database.operations import Operation, Sql
from ciphermq.client.database.schema import TableSet
from ciphermq.client.inbox import postgres_tables as inbox_tables
from ciphermq.client.receiving.acks import sightings_of
from ciphermq.client.receiving.inbox_base import Known
from ciphermq.client.receiving.messages import Message
from ciphermq.errors import BatchError, InboxError
from ciphermq.service.claims import table
from ciphermq.service.claims.store import ClaimStore
from ciphermq.service.claims.table import Claim

_NO_PRIVILEGE: Final = "42501"
_MAY_CREATE: Final = "SELECT 1 WHERE has_schema_privilege($1::text::regnamespace, 'CREATE')"
_SET_PATH: Final = "SELECT set_config('search_path', $1::text, true)"


class _ClaimTables(TableSet):
    @property
    def remedy(self) -> str:
        return (
            "a handler with `transaction=False` needs the table ciphermq_claims. Run "
            "`Service.schema_sql(since=1)` in a migration, or Django's `migrate`, and grant the "
            "service's role its rights on the tables ciphermq_claim*"
        )

    def create(self) -> Operation[None]:
        """Create the table of claims in the schema that has the Inbox's tables.

        That is not always the first schema of the search path. Services that consume one group's
        queue may each have a first schema of their own, and share an Inbox in another schema. Such
        services handle the same messages, so they must share their claims too.
        """
        ((path,),) = yield Sql("SELECT current_setting('search_path')")
        inbox = yield from _schema_of("ciphermq_inbox_done")
        is_missing = (yield from _schema_of("ciphermq_claims")) is None
        # If the role may not create tables in the Inbox's schema, we create the table in the first
        # schema of the search path. Failing instead would break Django's `migrate`, which runs this
        # code even for projects that need no claims.
        if inbox is not None and is_missing and (yield Sql(_MAY_CREATE, inbox)):
            yield Sql(_SET_PATH, inbox)
        yield from super().create()
        yield Sql(_SET_PATH, path)


CLAIM_TABLES: Final = _ClaimTables("claim", table.SCHEMA, failure=InboxError)


class PostgresClaims(ClaimStore):
    """The claims (leases on messages) in PostgreSQL, which all replicas of a service share."""

    def __init__(self, login: DatabaseLogin, connection: OwnConnection) -> None:
        self._login = login
        self._connection = connection

    def open(self) -> None:
        with closing(OwnConnection(self._login, CLAIM_TABLES)) as connection:
            try:
                connection.create_tables()
            except InboxError as error:
                if _NO_PRIVILEGE not in map(failures.sqlstate, failures.causes(error)):
                    raise
                reason = failures.reason(error.__cause__ or error)
                raise InboxError(f"{CLAIM_TABLES.remedy} ({reason})") from error
            connection.run(_prune())  # also reveals a missing privilege at the start
            inbox = connection.run(_schema_of("ciphermq_inbox_done"))
            claims = connection.run(_schema_of("ciphermq_claims"))
        if claims != inbox:
            raise InboxError(
                f"the table of claims is in the schema {claims}, and the Inbox is in {inbox}, so "
                "workers that share the Inbox may not see each other's claims: run `DROP TABLE "
                f"{claims}.ciphermq_claims, {claims}.ciphermq_claim_schema`, and then "
                f"`Service.schema_sql(since=1)` with the search_path {inbox}"
            )

    def take(self, claim: Claim, message: Message) -> Known | None:
        return self._connection.run(_take(claim, message))

    def record(self, claim: Claim, message: Message) -> bool:
        return self._connection.run(_record(claim, message))

    def release(self, claim: Claim) -> None:
        self._connection.run(table.release(claim))

    def renew(self, claims: Sequence[Claim]) -> None:
        self._connection.run(_renew(claims))


def _take(claim: Claim, message: Message) -> Operation[Known | None]:
    # We must take the claim before we look the message up in the Inbox. In the other order, another
    # worker could record the message as done and delete its claim between our two statements. We
    # would then see neither, and handle the message again.
    if not (yield from table.take(claim, (yield from _now_ms()))):
        return None
    (known,) = yield from inbox_tables.find_durably([(message.origin, message.bits)])
    if not isinstance(known, BatchError):
        known &= message.bits
    if known:
        yield from table.release(claim)
    return known


def _record(claim: Claim, message: Message) -> Operation[bool]:
    was_held = yield from table.release(claim)
    work = [(message.origin, message.bits)]
    yield from inbox_tables.finish(work, sightings_of(work), (yield from _now_ms()))
    return was_held


def _renew(claims: Sequence[Claim]) -> Operation[None]:
    yield from table.renew(claims, (yield from _now_ms()))


def _prune() -> Operation[None]:
    yield from table.prune((yield from _now_ms()))


def _schema_of(name: str) -> Operation[str | None]:
    """Return the quoted schema in which the search path finds a table, or None if it finds none."""
    rows = yield Sql(
        "SELECT relnamespace::regnamespace::text FROM pg_catalog.pg_class"
        " WHERE oid = to_regclass($1::text)",
        name,
    )
    return rows[0][0] if rows else None


def _now_ms() -> Operation[int]:
    """Read the server's clock, because the replicas' clocks may differ."""
    ((now_ms,),) = yield Sql("SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint")
    return int(now_ms)
