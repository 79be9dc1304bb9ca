"""Each part of the product that dials a host name gets past a silent first address."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest
import uvloop

from ciphermq.client.inbox.postgres_tables import TABLES
from ciphermq.database.login import DatabaseLogin
from ciphermq.server.catalog.postgres_pool import PostgresPool
from support.machine.names import NAME, Name
from support.machine.silence import silent
from support.sql.catalog_kit import section
from support.sql.databases import url_of
from support.sql.postgres import shared_postgres
from support.waiting import scaled

pytestmark = pytest.mark.extended

SOON = scaled(8)


@pytest.fixture
def name(monkeypatch: pytest.MonkeyPatch) -> Name:
    return Name(monkeypatch, "127.0.0.2", "127.0.0.1")


@pytest.fixture
async def listener(name: Name) -> AsyncIterator[tuple[int, asyncio.Event]]:
    """A port that is silent at the name's first address, and the event of bytes at the second."""
    heard = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            if await reader.read(1):
                heard.set()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        with silent(port, "127.0.0.2"):
            yield port, heard


async def program_of_1x(port: int) -> None:
    from ciphermq.v1.client.connection import V1ClientConnection

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    await V1ClientConnection.open((NAME, port), context, server_name=NAME, limit=SOON)


async def cluster_node(port: int) -> None:
    from ciphermq.cluster.engine.nodes.node_connection import NodeConnection

    connection = NodeConnection(f"amqp://{NAME}:{port}/", tls=None, name="test")
    try:
        await connection.connect()
    finally:
        await connection.close()


async def cluster_management(port: int) -> None:
    from ciphermq.cluster.engine.monitoring.management import ManagementApi

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    await ManagementApi([f"http://{NAME}:{port}"], "/", "u", "p", context).read("policies", dict)


async def move_client(port: int) -> None:
    from ciphermq.proxy.migration.amqp_client import AmqpAddress, AmqpClient

    await AmqpClient.open(AmqpAddress(NAME, port, "u", "p"), "/")


async def move_idle_receiver(port: int) -> None:
    from ciphermq.proxy.migration.amqp_client import AmqpAddress
    from ciphermq.proxy.migration.idle_receiver import IdleReceiver

    broker: Any = SimpleNamespace(nodes=[AmqpAddress(NAME, port, "u", "p")], ours=set())
    await IdleReceiver.open(broker, "/", "orders")


async def move_management(port: int) -> None:
    from ciphermq.proxy.migration.management import Management

    api = Management(f"http://{NAME}:{port}", "u", "p", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    try:
        await api.ask("GET", "overview")
    finally:
        await api.close()


async def proxy_authentication(port: int) -> None:
    from ciphermq.proxy.admission.auth import Authenticator
    from ciphermq.proxy.model import AuthService

    authenticator = Authenticator(AuthService(NAME, port, "/"))
    try:
        await authenticator._ask(b"question")
    finally:
        await authenticator.close(0)


async def health_command(port: int) -> None:
    from ciphermq.cli.broker import health

    await asyncio.to_thread(health._ask, f"http://{NAME}:{port}", "ready", 0.2, None)


async def web_records(port: int) -> None:
    from ciphermq.amqp import records

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(records, "AMQP_RECORD_TIMEOUT", 0.2)
        await asyncio.to_thread(records.WebRecords(f"http://{NAME}:{port}").record, "bob")


@pytest.mark.parametrize(
    "dial",
    [
        pytest.param(program_of_1x, marks=pytest.mark.needs("v1")),
        pytest.param(cluster_node, marks=pytest.mark.needs("cluster")),
        pytest.param(cluster_management, marks=pytest.mark.needs("cluster")),
        pytest.param(move_client, marks=pytest.mark.needs("proxy")),
        pytest.param(move_idle_receiver, marks=pytest.mark.needs("proxy")),
        pytest.param(move_management, marks=pytest.mark.needs("proxy")),
        pytest.param(proxy_authentication, marks=pytest.mark.needs("proxy")),
        pytest.param(web_records, marks=pytest.mark.needs("amqp")),
        health_command,
    ],
)
async def test_the_second_address_is_reached(
    listener: tuple[int, asyncio.Event], dial: Callable[[int], Awaitable[None]]
) -> None:
    port, heard = listener
    # The listener speaks none of the protocols, so each call fails once it has got that far.
    dialling = asyncio.ensure_future(dial(port))
    try:
        await asyncio.wait_for(heard.wait(), SOON)
    finally:
        dialling.cancel()
        await asyncio.gather(dialling, return_exceptions=True)


def login(port: int, query: str = "") -> DatabaseLogin:
    return DatabaseLogin(url_of("postgres", port).replace("127.0.0.1", NAME) + query)


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_asyncpg_logs_in_and_cancels_at_the_address_that_answers(
    name: Name, loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    port = shared_postgres().port
    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(log_in_and_cancel(name, port))


async def log_in_and_cancel(name: Name, port: int) -> None:
    with silent(port, "127.0.0.2"):
        connection, _ = await login(port).asyncpg(TABLES, prepares=False)
        try:
            name.addresses = ["127.0.0.2"]
            with pytest.raises(TimeoutError):
                await connection.execute("SELECT pg_sleep(60)", timeout=0.05)
            assert await asyncio.wait_for(connection.fetchval("SELECT 1"), SOON) == 1
        finally:
            connection.terminate()


@pytest.mark.usefixtures("name")
def test_psycopg_logs_in_at_the_address_that_answers() -> None:
    port = shared_postgres().port
    with silent(port, "127.0.0.2"):
        connection, _ = login(port, "?connect_timeout=2").psycopg(TABLES)
    with closing(connection):
        assert connection.info.hostaddr == "127.0.0.1"


@pytest.mark.usefixtures("name")
async def test_a_brokers_catalog_connects_to_the_address_that_answers() -> None:
    server = shared_postgres()
    pool = PostgresPool(section(server, "postgres", host=NAME, tls="prefer"))
    with silent(server.port, "127.0.0.2"):
        await pool.start()
        try:
            assert await pool.ask(lambda connection: connection.fetchval("SELECT 1")) == 1
        finally:
            await pool.stop()
