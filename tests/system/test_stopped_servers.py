"""A stopped server behind a name with both kinds of address is reported by its refusal, also on a
machine without IPv6."""

from __future__ import annotations

import errno
import socket
from typing import Any

import pytest

from ciphermq.client.inbox.postgres_tables import TABLES
from ciphermq.database import failures
from ciphermq.database.login import DatabaseLogin
from ciphermq.errors import CipherMQError, ConnectFailed
from ciphermq.testing.processes import free_port
from ciphermq.transport.dialler import connect_tcp
from ciphermq.transport.sockets import connect_blocking
from support.machine.names import NAME, Name


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch) -> int:
    Name(monkeypatch, "127.0.0.1", "::1")
    return free_port()


async def test_a_stopped_broker_is_reported_as_refusing(port: int) -> None:
    with pytest.raises(ConnectFailed) as raised:
        await connect_tcp((NAME, port), 20)
    assert isinstance(raised.value.__cause__, ConnectionRefusedError)
    with pytest.raises(ConnectionRefusedError):
        connect_blocking((NAME, port), 20)


async def test_a_stopped_database_is_reported_as_refusing(port: int) -> None:
    login = DatabaseLogin(f"postgresql://shop@{NAME}:{port}/shop")
    with pytest.raises(CipherMQError, match="refused"):
        await login.asyncpg(TABLES, prepares=False)
    with pytest.raises(CipherMQError, match="refused"):
        login.psycopg(TABLES)


@pytest.mark.needs("amqp")
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_stopped_server_of_key_records_is_reported_as_refusing(
    port: int, scheme: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    from ciphermq.amqp.records import WebRecords

    connect = socket.socket.connect

    def without_ipv6(sock: socket.socket, address: Any) -> None:
        if sock.family == socket.AF_INET6:
            raise OSError(errno.ENETUNREACH, "Network is unreachable")
        connect(sock, address)

    monkeypatch.setattr(socket.socket, "connect", without_ipv6)
    monkeypatch.setenv("no_proxy", NAME)
    with pytest.raises(ConnectFailed, match="refused"):
        WebRecords(f"{scheme}://{NAME}:{port}").record("bob")


def test_the_refusal_is_taken_from_psycopgs_list_of_attempts() -> None:
    """The tests above see this text only on a machine without IPv6."""
    failed = 'connection failed: connection to server at "{}", port 5432 failed: {}\n\tIs it up?'
    last = failed.format("::1", "Network is unreachable")
    lines = [
        last,
        "Multiple connection attempts failed. All failures were:",
        f"- host: 'db': {failed.format('127.0.0.1', 'Connection refused')}",
        f"- host: 'db': {last}",
    ]
    assert failures.reason(Exception("\n".join(lines))).endswith("Connection refused")
