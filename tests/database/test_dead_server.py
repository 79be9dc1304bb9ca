"""Our own connections to PostgreSQL have TCP keepalives, unless their URL says otherwise."""

from __future__ import annotations

import pytest

from ciphermq.client.inbox.postgres_tables import TABLES
from ciphermq.database.login import DatabaseLogin
from support.keepalives import Keepalives, keepalives_of


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", Keepalives()),
        ("?keepalives_idle=200", Keepalives(idle=200)),
        (
            "?keepalives_interval=4&keepalives_count=7&tcp_user_timeout=9000",
            Keepalives(interval=4, probes=7, user_timeout_ms=9000),
        ),
        ("?keepalives=0", None),
    ],
)
async def test_a_login_has_the_urls_keepalives_or_ours(database, driver, query, expected) -> None:
    login = DatabaseLogin(database.url + query)
    if driver == "asyncpg":
        connection, _ = await login.asyncpg(TABLES, prepares=False)
        found = keepalives_of(connection._transport.get_extra_info("socket").fileno())
        await connection.close()
    else:
        connection, _ = login.psycopg(TABLES)
        found = keepalives_of(connection.fileno())
        connection.close()
    assert (found if found.enabled else None) == expected


@pytest.mark.parametrize("value", ["30s", "-1", "9" * 30])
async def test_asyncpg_connects_in_spite_of_a_malformed_keepalive(database, value) -> None:
    login = DatabaseLogin(f"{database.url}?keepalives_idle={value}&tcp_user_timeout={value}")
    connection, _ = await login.asyncpg(TABLES, prepares=False)
    assert await connection.fetchval("SELECT 1") == 1
    await connection.close()
