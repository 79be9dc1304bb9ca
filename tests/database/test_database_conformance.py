"""One suite for Outbox and Inbox: on SQLite, and on PostgreSQL with every library.

A service writes a row of `orders` with each message, and a row of `invoices` as its effect. Neither
table has a key, so an effect that happens twice shows.
"""

from __future__ import annotations

import asyncio
import secrets
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

import ciphermq
from ciphermq import Inbox, Message, Outbox, PostgresInbox, PostgresOutbox, sync
from ciphermq._common import limits
from ciphermq.client.outbox.postgres import postgres_tables
from ciphermq.client.outbox.relay import relay
from ciphermq.database import failures
from ciphermq.errors import AlreadyDone, InboxError, StoreError, UsageError
from ciphermq.testing import TemporaryBroker
from ciphermq.testing.processes import free_port
from support.sql.databases import (
    DRIVERS,
    Application,
    Database,
    application,
    empty_database,
    url_of,
)
from support.sql.postgres import PASSWORD, Postgres, Standby, pgbouncer, required_binaries
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

TABLES = "CREATE TABLE orders (what text); CREATE TABLE invoices (what text);"

everywhere = pytest.mark.parametrize("driver", ["sqlite3", *DRIVERS])
on_postgres = pytest.mark.parametrize("driver", DRIVERS)


class Service:
    """One process of the application: its connection, its Outbox and its Inbox."""

    def __init__(self, shop: Shop, app: Application, outbox: Any, inbox: Any) -> None:
        self.shop = shop
        self.app = app
        self.outbox = outbox
        self.inbox = inbox
        self.own = () if app.driver == "sqlite3" else (app.connection,)
        """What the methods take before their other arguments."""

    async def order(self, what: str) -> None:
        """Write the order and its message, in whatever transaction is open."""
        add = self.outbox.add if self.app.blocking else self.outbox.add_async
        await self.app.do(add, *self.own, what, to="billing", queue=self.shop.queue)
        await self.app.execute(f"INSERT INTO orders VALUES ('{what}')")

    async def commit_orders(self, names: list[str]) -> None:
        for what in names:
            async with self.app.transaction():
                await self.order(what)

    def once(self, message: Message) -> Any:
        """The Inbox's transaction, as an asynchronous block."""
        return self.app.inside(self.inbox.transaction(*self.own, message))

    async def bill(self, message: Message) -> None:
        async with self.once(message):
            await self.app.execute(invoice(message))

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        """Run a receiver that bills, as the library's users would: blocking or asynchronous."""
        options = {"inbox": self.inbox, "prefetch": 4}

        def bill(message: Message) -> None:
            with self.inbox.transaction(*self.own, message):
                self.app.execute_here(invoice(message))

        if self.app.blocking:
            receiver = await self.app.do(self.shop.billing.receiver, self.shop.queue, **options)
            running = asyncio.ensure_future(self.app.do(receiver.run, bill))
        else:
            receiver = (await self.shop.connected("billing")).receiver(self.shop.queue, **options)
            running = asyncio.ensure_future(receiver.run(self.bill))
        self.shop.running.append(running)
        try:
            yield
        finally:
            receiver.stop()
            await running
            self.shop.running.remove(running)


def invoice(message: Message) -> str:
    assert message.origin.stream, "the Inbox stores more of a numbered message"
    return f"INSERT INTO invoices VALUES ('{message.text}')"


class Shop:
    """A queue of its own, and a database that its services share."""

    def __init__(self, clients: Clients, driver: str, where: Database | Path) -> None:
        self.broker, self.sender, self.billing = clients
        self.driver = driver
        self.where = where
        self.queue = f"orders-{secrets.token_hex(6)}"
        self.stack = AsyncExitStack()
        self.running: list[asyncio.Future[Any]] = []

    async def service(self, url: str | None = None, own: str = "", **options: bool) -> Service:
        """`url`: where its connection leads; `own`: where ours does, if elsewhere."""
        url = url or (str(self.where) if isinstance(self.where, Path) else self.where.url)
        app = await self.stack.enter_async_context(application(self.driver, url, **options))
        if self.driver == "sqlite3":
            outbox = await app.do(lambda: Outbox(app.connection, plaintext=True))
            inbox = await app.do(Inbox, app.connection)
        else:
            outbox = PostgresOutbox(own or url, identity=self.sender.identity, timeout=TIMEOUT)
            inbox = PostgresInbox(own or url, timeout=TIMEOUT)
            self.stack.enter_context(outbox)
            self.stack.enter_context(inbox)
        return Service(self, app, outbox, inbox)

    async def connected(self, name: str) -> ciphermq.Client:
        return await self.stack.enter_async_context(self.broker.connect(name))

    async def drain(self, service: Service) -> None:
        await asyncio.to_thread(self.sender.drain, service.outbox, limit=TIMEOUT)

    async def take(self, count: int) -> list[Message]:
        """Take messages from the queue, without an Inbox, and leave them unacked."""
        taken: list[Message] = []
        async with asyncio.timeout(TIMEOUT):
            while len(taken) < count:
                taken += await asyncio.to_thread(self.billing.fetch, self.queue, count - len(taken))
        return taken

    async def sent(self, count: int) -> list[str]:
        """The texts of all messages in the queue, once there are `count`."""
        taken = await self.take(count)
        taken += await asyncio.to_thread(self.billing.fetch, self.queue, 100)
        for message in taken:
            message.ack()
        return [message.text for message in taken]

    async def copies(self, count: int) -> list[Message]:
        """Messages that stay in the queue, as a worker has them whose ack timeout has passed."""
        taken = await self.take(count)
        for message in taken:
            message.release()
        return taken

    def column(self, table: str) -> list[str]:
        query = f"SELECT what FROM {table} ORDER BY what"
        if isinstance(self.where, Database):
            return [what for (what,) in self.where.rows(query)]
        with closing(sqlite3.connect(self.where, timeout=TIMEOUT)) as connection:
            return [what for (what,) in connection.execute(query)]

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(TIMEOUT):
            while not await asyncio.to_thread(condition):
                for task in filter(asyncio.Future.done, self.running):
                    task.result()
                await asyncio.sleep(0.1)

    async def until_billed(self, names: list[str]) -> None:
        await self.until(lambda: set(self.column("invoices")) >= set(names))

    async def until_blocked(self) -> None:
        """Wait until a transaction waits for another. SQLite doesn't show that."""
        if isinstance(where := self.where, Database):
            waiting = "SELECT FROM pg_stat_activity WHERE datname = %s AND wait_event_type = 'Lock'"
            await self.until(lambda: where.rows(waiting, where.name))


Clients = tuple[TemporaryBroker, sync.Client, sync.Client]


@pytest.fixture(scope="module")
def clients() -> Iterator[Clients]:
    with TemporaryBroker() as broker:
        yield broker, broker.connect_sync("shop"), broker.connect_sync("billing")


@pytest.fixture(scope="module")
def shared() -> Iterator[Database]:
    with empty_database() as database:
        yield database


@asynccontextmanager
async def opened(clients: Clients, driver: str, where: Database | Path) -> AsyncIterator[Shop]:
    shop = Shop(clients, driver, where)
    shop.billing.declare_queue(shop.queue)
    if isinstance(where, Database):
        # Emptying the last test's tables is much cheaper than making them.
        tables = where.rows("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
        empty = "".join(f"DELETE FROM {name};" for (name,) in tables if "_schema" not in name)
        where.execute(empty or TABLES + PostgresOutbox.schema_sql() + PostgresInbox.schema_sql())
    else:
        with closing(sqlite3.connect(where)) as connection:
            connection.executescript(f"PRAGMA journal_mode = WAL; {TABLES}")
    async with shop.stack:
        yield shop


@pytest.fixture
async def shop(
    clients: Clients, driver: str, tmp_path: Path, request: pytest.FixtureRequest
) -> AsyncIterator[Shop]:
    where = tmp_path / "shop.db" if driver == "sqlite3" else request.getfixturevalue("shared")
    async with opened(clients, driver, where) as made:
        yield made


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "NACK_BACKOFF_INITIAL", 0.05)
    monkeypatch.setattr(relay, "OUTBOX_HOLD", 0.2)


def names(count: int, start: str = "") -> list[str]:
    return [f"{start}{number:03}" for number in range(count)]


async def one_message(shop: Shop, service: Service) -> tuple[Message, Message]:
    """Two deliveries of one message."""
    await service.commit_orders(["chairs"])
    await shop.drain(service)
    (first,), (second,) = await shop.copies(1), await shop.copies(1)
    return first, second


async def outcome(work: Awaitable[object]) -> BaseException | None:
    (result,) = await asyncio.gather(work, return_exceptions=True)
    return result if isinstance(result, BaseException) else None


# --- the Outbox -----------------------------------------------------------------------------------


@everywhere
async def test_a_message_is_sent_if_and_only_if_its_transaction_commits(shop: Shop) -> None:
    service = await shop.service()
    # The first, so that whatever the Outbox stores once is rolled back too.
    with suppress(KeyError):
        async with service.app.transaction():
            await service.order("rolled back")
            raise KeyError
    async with service.app.transaction():
        with suppress(KeyError):
            async with service.app.transaction():
                await service.order("rolled back to a savepoint")
                raise KeyError
        await service.order("committed")
        async with service.app.transaction():
            await service.order("released")
    await shop.drain(service)
    assert await shop.sent(2) == shop.column("orders") == ["committed", "released"]


@on_postgres
async def test_a_message_that_commits_after_a_later_one_is_sent(shop: Shop) -> None:
    slow, fast = await shop.service(), await shop.service()
    async with (await shop.connected("shop")).relay(fast.outbox):
        async with slow.app.transaction():
            await slow.order("added first")
            await fast.commit_orders(["committed first"])
            assert await shop.sent(1) == ["committed first"]
        assert await shop.sent(1) == ["added first"]


@pytest.mark.parametrize("driver", ["sqlite3", "asyncpg"])
async def test_one_relay_is_active_and_another_goes_on_after_it(shop: Shop) -> None:
    service, client = await shop.service(), await shop.connected("shop")
    early, late = names(20, "a"), names(20, "b")
    async with AsyncExitStack() as standby:
        async with client.relay(service.outbox) as active:
            await service.commit_orders(early[:1])
            await active.drained(TIMEOUT)
            if shop.driver == "sqlite3":  # its relays share a machine, and don't wait
                with pytest.raises(StoreError, match="relayed already"):
                    await standby.enter_async_context(client.relay(service.outbox))
                others = []
            else:
                relays = [client.relay(service.outbox) for _ in range(2)]
                others = [await standby.enter_async_context(each) for each in relays]
            await service.commit_orders(early[1:])
            await active.drained(TIMEOUT)
        assert active.confirmed == 20
        others = others or [await standby.enter_async_context(client.relay(service.outbox))]
        await service.commit_orders(late)
        await others[0].drained(TIMEOUT)
    assert sorted(each.confirmed for each in others)[-1] == 20
    assert await shop.sent(40) == early + late


# --- the Inbox ------------------------------------------------------------------------------------


@everywhere
async def test_an_effect_and_its_entry_are_rolled_back_together(shop: Shop) -> None:
    service = await shop.service()
    first, second = await one_message(shop, service)
    with pytest.raises(KeyError):
        async with service.once(first):
            await service.app.execute(invoice(first))
            raise KeyError
    assert shop.column("invoices") == []
    async with service.once(first):
        with suppress(KeyError):
            async with service.app.transaction():
                await service.app.execute("INSERT INTO invoices VALUES ('a savepoint')")
                raise KeyError
        await service.app.execute(invoice(first))
    with pytest.raises(AlreadyDone):
        await service.bill(second)
    assert shop.column("invoices") == ["chairs"]


@everywhere
@pytest.mark.parametrize("commits", [True, False])
async def test_of_two_workers_with_one_message_one_has_its_effect(
    shop: Shop, commits: bool
) -> None:
    one, other = await shop.service(), await shop.service()
    first, second = await one_message(shop, one)
    with suppress(KeyError):
        async with one.once(first):
            await one.app.execute(invoice(first))
            racing = asyncio.ensure_future(other.bill(second))
            await shop.until_blocked()
            if not commits:
                raise KeyError
    assert type(await outcome(racing)) is (AlreadyDone if commits else type(None))
    assert shop.column("invoices") == ["chairs"]


@pytest.mark.long
@everywhere
async def test_many_workers_share_one_inbox(shop: Shop) -> None:
    late, *workers = [await shop.service() for _ in range(4)]
    ordered = names(30)
    await late.commit_orders(ordered)
    await shop.drain(late)
    copies = await shop.copies(len(ordered))
    async with AsyncExitStack() as stack:
        for worker in workers:
            await stack.enter_async_context(worker.working())
        for message in reversed(copies[::2]):
            with suppress(AlreadyDone):
                await late.bill(message)
        await shop.until_billed(ordered)
    for message in copies[1::2]:
        with pytest.raises(AlreadyDone):
            await late.bill(message)
    assert shop.column("invoices") == ordered


@pytest.mark.long
@on_postgres
@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
async def test_stricter_isolation_levels_repeat_no_effect(shop: Shop, level: str) -> None:
    one, other = await shop.service(), await shop.service()
    for service in (one, other):
        async with service.app.transaction():
            await service.app.execute(f"SET default_transaction_isolation = '{level}'")
    first, second = await one_message(shop, one)
    async with one.once(first):
        await one.app.execute(invoice(first))
        racing = asyncio.ensure_future(other.bill(second))
        await shop.until_blocked()
    error = await outcome(racing)
    assert error is not None
    assert isinstance(error, AlreadyDone) or failures.sqlstate(error) == "40001"
    with pytest.raises(AlreadyDone):
        await other.bill(second)
    assert shop.column("invoices") == ["chairs"]
    # Transactions that only add messages don't conflict with each other.
    await other.commit_orders(["desks"])
    async with one.app.transaction(), other.app.transaction():
        for service in (one, other, one, other):
            await service.order("lamps")
    await shop.drain(one)
    assert len(await shop.sent(6)) == 6


# --- PgBouncer and failover -----------------------------------------------------------------------


@pytest.mark.long
@on_postgres
async def test_outbox_and_inbox_work_behind_pgbouncer_in_transaction_mode(shop: Shop) -> None:
    assert isinstance(shop.where, Database)
    # Each transaction gets another server connection, of which nothing outlasts it.
    settings = ["default_pool_size = 3", "server_round_robin = 1", "server_reset_query_always = 1"]
    ordered = names(15)
    with pgbouncer(shop.where.server, "transaction", *settings) as port:
        url = url_of(shop.where.name, port)
        async with shop.stack:
            seller, *workers = [await shop.service(url, pooler=True) for _ in range(3)]
            client = await shop.connected("shop")
            for _ in range(2):
                await shop.stack.enter_async_context(client.relay(seller.outbox))
            for worker in workers:
                await shop.stack.enter_async_context(worker.working())
            await seller.commit_orders(ordered)
            await shop.until_billed(ordered)
    assert shop.column("invoices") == ordered


async def test_each_message_has_one_effect_through_a_failover(
    clients: Clients, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_tables, "OUTBOX_LEASE", 3.0)
    before, after = names(20, "a"), names(20, "b")
    with ExitStack() as servers:
        primary = servers.enter_context(Postgres(required_binaries()))
        standby = servers.enter_context(Standby(primary))
        both = url_of("postgres", standby.port, primary.port)
        async with opened(clients, "psycopg-async", Database(primary, "postgres")) as shop:
            # From here on, a commit waits for the standby, as the guide advises.
            shop.where.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
            shop.where.execute("SELECT pg_reload_conf()")
            state = "SELECT FROM pg_stat_replication WHERE sync_state = 'sync'"
            await shop.until(lambda: shop.where.rows(state))
            seller, worker = await shop.service(own=both), await shop.service(own=both)

            async def bill(message: Message) -> None:
                async with AsyncExitStack() as stack:
                    try:
                        app = application(shop.driver, f"{both}?target_session_attrs=read-write")
                        app = await stack.enter_async_context(app)
                    except Exception as error:
                        raise ciphermq.Requeue("the database is down") from error
                    await Service(shop, app, None, worker.inbox).bill(message)

            client = await shop.connected("shop")
            for _ in range(2):
                await shop.stack.enter_async_context(client.relay(seller.outbox))
            receiver = (await shop.connected("billing")).receiver(shop.queue, inbox=worker.inbox)
            shop.running.append(asyncio.ensure_future(receiver.run(bill)))
            await seller.commit_orders(before[:1])
            await shop.until_billed(before[:1])
            await seller.commit_orders(before[1:])
            primary.kill()
            # It arrives while no host takes writes.
            sender = shop.sender.sender("billing", queue=shop.queue)
            await asyncio.to_thread(sender.send, "meanwhile")
            await standby.promote()
            shop.where = Database(standby, "postgres")
            await (await shop.service(own=both)).commit_orders(after)
            await shop.until_billed([*before, *after, "meanwhile"])
            await shop.until(lambda: seller.outbox.promised == 0)
            receiver.stop()
            await shop.running[0]
            assert shop.column("invoices") == [*before, *after, "meanwhile"]


# --- bad input ------------------------------------------------------------------------------------


@everywhere
async def test_a_connection_in_autocommit_needs_a_transaction(shop: Shop) -> None:
    service = await shop.service(autocommit=True)
    with pytest.raises(UsageError, match=r"(?i)autocommit"):
        await service.order("alone")
    assert shop.column("orders") == []
    if shop.driver.startswith("sqlalchemy"):  # its `begin` begins nothing then
        await service.app.do(service.app.connection.rollback)
        first, _ = await one_message(shop, await shop.service())
        with pytest.raises(UsageError, match="AUTOCOMMIT"):
            await service.bill(first)
        assert shop.column("invoices") == []
    else:
        first, _ = await one_message(shop, service)
        await service.bill(first)
        assert shop.column("invoices") == ["chairs"]
    assert await shop.sent(1) == ["chairs"]


@everywhere
async def test_the_inbox_refuses_to_join_a_transaction(shop: Shop) -> None:
    service = await shop.service()
    first, _ = await one_message(shop, service)
    async with service.app.transaction():
        with pytest.raises(UsageError, match="another transaction"):
            await service.bill(first)
    assert shop.column("invoices") == []


async def both_fail(shop: Shop, service: Service, message: Message, text: str) -> list[Any]:
    """Check that the Outbox and the Inbox name `text` and write nothing; return their errors."""
    with pytest.raises(StoreError, match=text) as sending:
        await service.commit_orders(["refused"])
    with pytest.raises(InboxError, match=text) as receiving:
        await service.bill(message)
    assert (shop.column("orders"), shop.column("invoices")) == (["chairs"], [])
    return [sending.value, receiving.value]


@on_postgres
async def test_missing_tables_are_named_with_their_remedy(shop: Shop) -> None:
    assert isinstance(shop.where, Database)
    old, new = await shop.service(), await shop.service()
    first, second = await one_message(shop, old)
    ours = "SELECT string_agg(tablename, ',') FROM pg_tables WHERE tablename ~ '^ciphermq'"
    shop.where.execute(f"DROP TABLE {shop.where.rows(ours)[0][0]}")
    for service in (old, new):
        errors = await both_fail(shop, service, first, "create_tables")
        assert not any(error.temporary for error in errors)
    new.outbox.create_tables()
    new.inbox.create_tables()
    await old.commit_orders(["desks"])
    await new.bill(second)
    assert shop.column("invoices") == ["chairs"]


@on_postgres
async def test_a_missing_right_is_named_and_the_documented_ones_are_enough(shop: Shop) -> None:
    database = shop.where
    assert isinstance(database, Database)
    first, _ = await one_message(shop, await shop.service())
    role = f"role_{secrets.token_hex(6)}"
    database.execute(
        f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'; GRANT ALL ON orders, invoices TO {role};"
        f"GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}"
    )
    service = await shop.service(url_of(database.name, database.server.port, user=role))
    errors = await both_fail(shop, service, first, "permission denied for table ciphermq_.* grant")
    assert not any(error.temporary for error in errors)
    database.execute(f"GRANT INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role}")
    service.outbox.create_tables()  # there is nothing to create
    await service.commit_orders(["desks"])
    await shop.drain(service)
    async with service.working():
        await shop.until_billed(["chairs", "desks"])


@on_postgres
async def test_a_lost_connection_is_a_temporary_error_and_loses_nothing(shop: Shop) -> None:
    database = shop.where
    assert isinstance(database, Database)
    seller, worker = await shop.service(), await shop.service()
    first, _ = await one_message(shop, seller)
    end_all = (
        "SELECT pg_terminate_backend(pid, 120000) FROM pg_stat_activity"
        " WHERE datname = current_database() AND pid <> pg_backend_pid()"
    )
    with pytest.raises(InboxError) as receiving:
        async with worker.once(first):
            await worker.app.execute(invoice(first))
            with suppress(Exception):  # the library's rollback fails too
                async with seller.app.transaction():
                    await seller.app.execute("SELECT 1")
                    database.execute(end_all)
                    sending = await outcome(seller.order("lost"))
    assert isinstance(sending, StoreError)
    assert sending.temporary
    assert receiving.value.temporary
    async with (await shop.service()).working():
        await shop.until_billed(["chairs"])
    assert shop.column("invoices") == shop.column("orders") == ["chairs"]


@pytest.mark.parametrize("driver", ["psycopg"])
async def test_a_database_that_is_down_is_named_without_its_password(shop: Shop) -> None:
    port = free_port()
    service = await shop.service(own=url_of("shop", port))
    for error, call in (
        (StoreError, service.outbox.create_tables),
        (StoreError, service.outbox.failed),
        (StoreError, lambda: shop.sender.drain(service.outbox, limit=TIMEOUT)),
        (InboxError, service.inbox.create_tables),
    ):
        with pytest.raises(error, match=f"127.0.0.1:{port}") as raised:
            call()
        assert raised.value.temporary
        assert not any(word in str(raised.value) for word in (PASSWORD, quote(PASSWORD, safe="")))
