"""The database, and not an error's class, tells an outage from a bad message."""

from __future__ import annotations

import asyncio
import secrets
import smtplib
from collections.abc import Iterator

import asyncpg
import psycopg
import pytest
from django.db import transaction

from ciphermq import Client, Message, PostgresInbox
from ciphermq.errors import InboxError
from support.sql.databases import Database, application, url_of
from support.sql.postgres import PASSWORD, database_link
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.fixture
def inbox(database: Database) -> Iterator[PostgresInbox]:
    with PostgresInbox(database.url) as inbox:
        inbox.create_tables()
        yield inbox


@pytest.fixture
async def message(alice: Client, bob: Client) -> Message:
    await alice.sender("bob").send("tea")
    return (await bob.fetch())[0]


async def test_any_error_is_excused_while_the_database_is_down(database: Database) -> None:
    async def excused(error: Exception, message_id: str = "one") -> bool:
        return await asyncio.to_thread(inbox.is_outage, error, message_id)

    database.execute(PostgresInbox.schema_sql())
    async with database_link(database.server.port) as link:
        with PostgresInbox(url_of(database.name, link.port)) as inbox:
            assert not await excused(ConnectionRefusedError())
            link.switch(None)
            assert await excused(LookupError("the pool is empty"))
            link.switch(database.server.port)
            assert not await excused(LookupError())
            # A pool still has dead connections, but that excuses no message for ever.
            stale = ExceptionGroup("", [asyncpg.InterfaceError("connection is closed")])
            assert [await excused(stale) for _ in range(4)] == [True, True, True, False]
            assert await excused(stale, "another")


async def test_an_address_that_has_never_worked_excuses_no_bug(database: Database) -> None:
    """A Celery worker uses the Inbox's own connection only for this question."""
    async with database_link(database.server.port) as link:
        link.switch(None)
        with PostgresInbox(url_of(database.name, link.port)) as inbox:
            assert not await asyncio.to_thread(inbox.is_outage, KeyError())
            assert await asyncio.to_thread(inbox.is_outage, psycopg.OperationalError())


def test_a_database_that_only_refuses_new_connections_is_down(
    inbox: PostgresInbox, database: Database
) -> None:
    role = f"role_{secrets.token_hex(6)}"
    database.execute(
        f"CREATE ROLE {role} LOGIN CONNECTION LIMIT 1 PASSWORD $${PASSWORD}$$"
        " IN ROLE pg_read_all_data"
    )
    with PostgresInbox(url_of(database.name, database.server.port, user=role)) as limited:
        assert not limited.is_outage(ValueError())
        assert limited.is_outage(TimeoutError("no connection from the pool"))
        assert all(limited.is_outage(psycopg.errors.TooManyConnections()) for _ in range(4))


def test_only_the_inboxs_own_full_database_is_an_outage(
    inbox: PostgresInbox, database: Database
) -> None:
    disk, slots = psycopg.errors.DiskFull(), psycopg.errors.TooManyConnections()
    for error in disk, slots:
        assert [inbox.is_outage(error, repr(error)) for _ in range(4)] == [True, True, True, False]
    database.execute(
        "CREATE FUNCTION no_space() RETURNS event_trigger LANGUAGE plpgsql"
        " AS 'BEGIN RAISE disk_full; END'; CREATE EVENT TRIGGER no_space ON ddl_command_start"
        " WHEN TAG IN ('CREATE TABLE AS') EXECUTE FUNCTION no_space()"
    )
    try:
        assert inbox.is_outage(disk, repr(disk))
    finally:
        database.execute("DROP FUNCTION no_space CASCADE")


async def test_only_the_message_that_has_lost_a_connection_is_at_fault(
    inbox: PostgresInbox, database: Database, message: Message
) -> None:
    with psycopg.connect(database.url) as db:
        with pytest.raises(InboxError) as during, inbox.transaction(db, message):
            database.execute(f"SELECT pg_terminate_backend({db.info.backend_pid}, 60000)")
        with pytest.raises(InboxError) as before, inbox.transaction(db, message):
            pytest.fail("the connection is closed")
    assert (inbox.is_outage(during.value), inbox.is_outage(before.value)) == (False, True)


async def test_a_slow_message_uses_up_its_attempts(
    alice: Client, bob: Client, inbox: PostgresInbox, database: Database
) -> None:
    async def handle(message: Message) -> None:
        db = await asyncpg.connect(database.url)
        async with inbox.transaction(db, message):
            await db.execute("SET LOCAL idle_in_transaction_session_timeout = 1")
            while not db.is_closed():
                await asyncio.sleep(0.01)

    await bob.update_queue("bob", max_tries=1)
    await alice.sender("bob").send("slow")
    async with asyncio.timeout(TIMEOUT):
        await bob.receiver(inbox=inbox, limit=1).run(handle)
    assert await bob.fetch() == []


@pytest.mark.parametrize("kind", [smtplib.SMTPServerDisconnected, psycopg.OperationalError])
async def test_an_error_after_the_commit_is_the_applications_own(
    inbox: PostgresInbox, database: Database, message: Message, kind: type[Exception]
) -> None:
    def hook() -> None:
        raise kind

    async with application("django", database.url) as app:
        with pytest.raises(kind) as raised:
            async with app.inside(inbox.transaction(app.connection, message)):
                await app.do(transaction.on_commit, hook, app.connection.alias)
    assert not inbox.is_outage(raised.value)
    assert message.settling.committed == message.bits
