"""PostgreSQL's password from a key service, which changes it while the broker runs."""

from __future__ import annotations

from pathlib import Path

import asyncpg
import pytest

from ciphermq.server.catalog import postgres_pool
from support.sql.catalog_kit import (
    availability,
    database,
    postgres_catalog,
    section,
    server,
    short_intervals,
)
from support.sql.postgres import Postgres

pytestmark = pytest.mark.extended

__all__ = ["database", "server", "short_intervals"]


@pytest.mark.usefixtures("short_intervals")
async def test_a_changed_password_is_fetched_once_the_service_is_back(
    server: Postgres, database: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_pool, "_FETCH_INTERVAL", 0.05)
    own, file, user = section(server, database), tmp_path / "password", f"rotated_{database}"
    admin = await asyncpg.connect(
        host=own.host, port=own.port, user=own.user, password=own.secret(), database=database
    )
    await admin.execute(f"CREATE ROLE \"{user}\" LOGIN SUPERUSER PASSWORD 'first'")
    file.write_text("first\n")
    catalog = postgres_catalog(
        server, database, user=user, password=None, password_command=f"cat {file}"
    )
    await catalog.start()
    try:
        file.unlink()
        await admin.execute(f"ALTER ROLE \"{user}\" PASSWORD 'second'")
        await admin.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = $1", user
        )
        await availability(catalog, 0, "refused")
        file.write_text("second\n")
        await availability(catalog, 1)
    finally:
        await catalog.stop()
        await admin.close()
