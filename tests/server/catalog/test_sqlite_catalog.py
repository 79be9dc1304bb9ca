"""The SQLite catalog: the conformance suite, its file, and copies of it."""

from __future__ import annotations

import asyncio
import contextlib
import re
import sqlite3
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from ciphermq.errors import CatalogError, KeyRecordRolledBack
from ciphermq.protocol.ids import new_batch_id
from ciphermq.server.catalog import (
    AtRestKey,
    SqliteCatalog,
)
from ciphermq.server.catalog.copying import check_catalog, copy_catalog
from server.helpers.catalog_conformance import CatalogConformance
from support.machine.small_disk import small_disk
from support.sql.catalog_kit import NOW_MS, Opener, publication, short_intervals, sqlite_opener
from support.waiting import TIMEOUT

__all__ = ["short_intervals"]


# In a process that sees the small disk at its own path: SQLite resolves links.
_FILL_THE_DISK = """
import asyncio, contextlib, pathlib, sys
from ciphermq.server.catalog import AtRestKey, SqliteCatalog

async def use(disk):
    key = AtRestKey.create(disk / "at-rest.key")
    catalog = SqliteCatalog(disk / "catalog.db", key)
    await catalog.start()
    await catalog.stop()
    with contextlib.suppress(OSError), (disk / "rest").open("wb", 0) as rest:
        while True:
            rest.write(bytes(4096))
    await SqliteCatalog(disk / "catalog.db", key).start()

asyncio.run(use(pathlib.Path(sys.argv[1])))
"""


@pytest.fixture
def key(tmp_path: Path) -> AtRestKey:
    return AtRestKey.create(tmp_path / "at-rest.key")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "catalog.db"


@pytest.fixture
def open_catalog(path: Path, key: AtRestKey) -> Opener:
    return sqlite_opener(path, key)


class TestSqliteCatalog(CatalogConformance):
    """The conformance suite."""


async def test_a_stolen_disk_reveals_no_key_record(open_catalog: Opener, tmp_path: Path) -> None:
    marker = b"this stands in the record"
    async with open_catalog() as catalog:
        await catalog.put_key("a", 1, marker)
        for path in tmp_path.iterdir():
            assert marker not in path.read_bytes()
            assert stat.S_IMODE(path.stat().st_mode) == 0o600


async def test_a_record_cannot_be_moved_under_another_name(
    open_catalog: Opener, path: Path
) -> None:
    async with open_catalog() as catalog:
        await catalog.put_key("mallory", 1, b"mine")
        await catalog.put_key("alice", 1, b"hers")
    with sqlite3.connect(path) as database:
        database.execute(
            "UPDATE keys SET sealed = (SELECT sealed FROM keys WHERE client = 'mallory')"
            " WHERE client = 'alice'"
        )
    database.close()
    async with open_catalog() as catalog:
        assert await catalog.get_key("mallory") == b"mine"
        with pytest.raises(CatalogError, match="'alice'"):
            await catalog.get_key("alice")


async def test_a_record_cannot_be_given_another_version(open_catalog: Opener, path: Path) -> None:
    async with open_catalog() as catalog:
        await catalog.put_key("a", 1, b"record")
    with sqlite3.connect(path) as database:
        database.execute("UPDATE keys SET version = x'0000000000000002'")
    database.close()
    async with open_catalog() as catalog:
        with pytest.raises(CatalogError, match="'a'"):
            await catalog.get_key("a")


async def test_another_at_rest_key_is_noticed_at_the_start(
    open_catalog: Opener, path: Path, tmp_path: Path
) -> None:
    async with open_catalog() as catalog:
        await catalog.put_key("a", 1, b"record")
    other = SqliteCatalog(path, AtRestKey.create(tmp_path / "other.key"))
    with pytest.raises(CatalogError, match=r"storage\.at_rest_key_path"):
        await other.start()
    async with open_catalog() as catalog:
        assert await catalog.get_key("a") == b"record"


async def test_another_aes_key_has_clients_register_again(path: Path) -> None:
    for key in (bytes(32), bytes(31) + b"1"):
        catalog = SqliteCatalog(path, AtRestKey.derive(key))
        await catalog.start()
        await catalog.put_key("a", 1, b"record")
        await catalog.put_key("a", 1, b"record")
        assert await catalog.get_key("a") == b"record"
        with pytest.raises(KeyRecordRolledBack):
            await catalog.put_key("a", 1, b"other")
        await catalog.stop()


async def test_a_newer_catalog_is_refused(open_catalog: Opener, path: Path) -> None:
    async with open_catalog():
        pass
    with sqlite3.connect(path) as database:
        database.execute("PRAGMA user_version = 99")
    database.close()
    with pytest.raises(CatalogError, match=" 99"):
        async with open_catalog():
            pass


async def test_a_file_that_is_not_a_database_is_refused_with_the_remedy(
    open_catalog: Opener, path: Path
) -> None:
    path.write_bytes(b"this is no database at all" * 100)
    with pytest.raises(CatalogError, match=r"catalog\.db.*journal repair"):
        async with open_catalog():
            pass


@pytest.mark.extended
def test_a_full_disk_at_the_start_is_reported(tmp_path: Path) -> None:
    with small_disk(tmp_path, 1 << 20) as disk:
        inside = [
            "nsenter",
            "--target",
            disk.parts[2],
            "--user",
            "--mount",
            "--preserve-credentials",
        ]
        ended = subprocess.run(
            [*inside, sys.executable, "-c", _FILL_THE_DISK, str(tmp_path)],
            capture_output=True,
            text=True,
            check=False,
        )
    assert "CatalogError: " in ended.stderr
    assert re.search(r"catalog\.db.* full\b", ended.stderr.splitlines()[-1])


async def test_a_missing_directory_is_named(key: AtRestKey, tmp_path: Path) -> None:
    with pytest.raises(CatalogError, match="missing/catalog"):
        await SqliteCatalog(tmp_path / "missing" / "catalog.db", key).start()


async def test_a_crash_in_a_migration_leaves_an_empty_catalog_usable(
    open_catalog: Opener, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from ciphermq.server.catalog import sqlite_schema

    broken = sqlite_schema._STEPS[0] + "; CREATE TABLE keys (again)"
    with monkeypatch.context() as patch:
        patch.setattr(sqlite_schema, "_STEPS", (broken,))
        with pytest.raises(CatalogError, match="already exists"):
            async with open_catalog():
                pass
    async with open_catalog() as catalog:
        assert await catalog.keys() == []


async def test_metadata_that_cannot_be_written_is_counted_and_keys_go_on(
    open_catalog: Opener, path: Path
) -> None:
    async with open_catalog() as catalog:
        with sqlite3.connect(path) as database:
            database.execute(
                "CREATE TRIGGER no BEFORE INSERT ON batches BEGIN SELECT RAISE(FAIL, 'no'); END"
            )
        database.close()
        batch_id = new_batch_id(NOW_MS)
        catalog.note_published(publication(batch_id))
        assert await catalog.trace(batch_id) is None
        assert catalog.stats()["metadata_rows_failed"] == 1
        await catalog.put_key("a", 1, b"record")
        assert await catalog.get_key("a") == b"record"


async def test_a_backup_may_hold_the_file_for_a_moment(open_catalog: Opener, path: Path) -> None:
    async with open_catalog() as catalog:
        holder = sqlite3.connect(path, isolation_level=None)
        holder.execute("BEGIN IMMEDIATE")
        put = asyncio.create_task(catalog.put_key("a", 1, b"record"))
        await asyncio.sleep(0.05)
        assert not put.done()
        holder.execute("COMMIT")
        holder.close()
        await put
        assert await catalog.get_key("a") == b"record"


async def test_a_cancelled_call_does_not_affect_others(open_catalog: Opener, path: Path) -> None:
    async with open_catalog() as catalog:
        other = sqlite3.connect(path, isolation_level=None)
        other.execute("BEGIN IMMEDIATE")
        storing = asyncio.create_task(catalog.put_key("alice", 1, b"record"))
        asking = asyncio.create_task(catalog.get_key("alice"))
        await asyncio.sleep(0.05)
        for task in (storing, asking):
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        other.execute("COMMIT")
        other.close()
        async with asyncio.timeout(TIMEOUT):
            assert await catalog.get_key("nobody") is None


async def test_a_copy_made_while_it_is_open_is_whole(
    open_catalog: Opener, path: Path, tmp_path: Path, key: AtRestKey
) -> None:
    copy = tmp_path / "copy.db"
    async with open_catalog() as catalog:
        await catalog.put_key("a", 1, b"record")
        copy_catalog(path, copy)
        await catalog.put_key("b", 1, b"later")
    assert stat.S_IMODE(copy.stat().st_mode) == 0o600
    assert check_catalog(copy) == 1
    assert check_catalog(path) == 2
    copied = SqliteCatalog(copy, key)
    await copied.start()
    assert await copied.get_key("a") == b"record"
    await copied.stop()
    with pytest.raises(CatalogError, match=r"copy\.db"):
        copy_catalog(path, copy)


async def test_a_damaged_catalog_fails_the_check(
    open_catalog: Opener, path: Path, tmp_path: Path
) -> None:
    async with open_catalog() as catalog:
        for number in range(200):
            await catalog.put_key(f"client-{number:03}", 1, b"record" * 50)
    with path.open("r+b") as file:
        file.seek(3 * 4096)
        file.write(b"\xff" * 8192)
    for damaged in (path, tmp_path / "missing.db"):
        with pytest.raises(CatalogError):
            check_catalog(damaged)
    with contextlib.closing(sqlite3.connect(tmp_path / "other.db")) as other:
        other.execute("CREATE TABLE t (x)")
    with pytest.raises(CatalogError, match="version 0"):
        check_catalog(tmp_path / "other.db")
