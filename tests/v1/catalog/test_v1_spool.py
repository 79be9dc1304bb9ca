"""The spool keeps the metadata of 1.x messages through a broker's kill, at any moment."""

from __future__ import annotations

import asyncio
import errno
import os
import stat
from pathlib import Path

import pytest

from ciphermq.errors import CatalogError
from ciphermq.protocol.v1_format import internal_id
from ciphermq.server.catalog.pending import PendingMetadata
from ciphermq.v1.catalog import V1Publication
from ciphermq.v1.catalog.rows import MessageRow, PendingV1Rows
from ciphermq.v1.catalog.spool import SpoolFile


def publication(name: str, **others: object) -> V1Publication:
    return V1Publication(name, "alice", "x", "k", 1000, **others)  # type: ignore[arg-type]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "waiting"


def opened(path: Path) -> SpoolFile:
    made = SpoolFile(path)
    made.open(PendingV1Rows(PendingMetadata(1000)))
    return made


def left(path: Path) -> dict[str | None, MessageRow]:
    """Return the rows that a broker would recover if it started now."""
    pending = PendingMetadata(1000)
    found = SpoolFile(path)
    found.open(PendingV1Rows(pending))
    found.close()
    return {row.message_id: row for row in pending.take().messages}


async def next_iteration() -> None:
    for _ in range(2):
        await asyncio.sleep(0)


async def test_what_was_noted_is_known_after_a_kill(path: Path) -> None:
    spool = opened(path)
    spool.add_publication(publication("m-1"))
    spool.add_publication(publication("m-2", duplicate=True))
    spool.add_event("delivered", internal_id("m-1"), 2000)
    spool.add_event("acked", internal_id("m-1"), 3000)
    await next_iteration()
    found = left(path)  # the first has not been closed: it might have been killed
    assert found.keys() == {"m-1", "m-2"}
    row = found["m-1"]
    assert (row.client, row.exchange, row.routing_key) == ("alice", "x", "k")
    assert (row.sent_ms, row.delivered_ms, row.acked_ms) == (1000, 2000, 3000)
    assert (row.duplicate, found["m-2"].duplicate) == (False, True)
    assert {stat.S_IMODE(each.stat().st_mode) for each in path.parent.iterdir()} == {0o600}


async def test_what_is_in_the_database_is_forgotten_and_what_came_since_is_not(
    path: Path,
) -> None:
    spool = opened(path)
    spool.add_publication(publication("m-1"))
    await next_iteration()
    spool.rotate()
    spool.add_publication(publication("m-2"))
    await next_iteration()
    assert left(path).keys() == {"m-1", "m-2"}
    spool.rotate()  # the first flush is not complete: the database was unavailable
    spool.delete_previous()
    assert left(path).keys() == {"m-2"}
    spool.rotate()
    spool.delete_previous()
    assert left(path) == {}
    spool.add_publication(publication("m-3"))
    await next_iteration()
    assert left(path).keys() == {"m-3"}


async def test_an_event_before_its_message_is_kept(path: Path) -> None:
    spool = opened(path)
    row = MessageRow(internal_id("m"), delivered_ms=2000, acked_ms=3000)
    spool.add_deferred([row])
    await next_iteration()
    (found,) = left(path).values()
    assert (found.internal_id, found.delivered_ms, found.acked_ms) == (row.internal_id, 2000, 3000)


async def test_what_is_noted_again_is_there_before_the_first_note_goes(path: Path) -> None:
    spool = opened(path)
    spool.add_event("delivered", internal_id("m"), 2000)
    await next_iteration()
    spool.rotate()
    spool.add_deferred([MessageRow(internal_id("m"), delivered_ms=2000)])
    spool.delete_previous()
    (found,) = left(path).values()  # killed in the same iteration of the loop
    assert found.delivered_ms == 2000


async def test_a_note_that_was_cut_ends_the_file(path: Path) -> None:
    spool = opened(path)
    for name in ("m-1", "m-2"):
        spool.add_publication(publication(name))
    await next_iteration()
    (file,) = path.parent.iterdir()
    whole = file.read_bytes()
    for cut in range(len(whole) // 2, len(whole)):
        file.write_bytes(whole[:cut])
        assert left(path).keys() == {"m-1"}
        again = opened(path)
        again.add_publication(publication("m-3"))
        await next_iteration()
        assert left(path).keys() == {"m-1", "m-3"}


async def test_records_can_be_written_before_the_iteration_ends(path: Path) -> None:
    spool = opened(path)
    spool.add_event("delivered", internal_id("m"), 2000)
    spool.add_event("acked", internal_id("m"), 3000)
    spool.write()
    (found,) = left(path).values()  # killed in the same iteration of the loop
    assert (found.delivered_ms, found.acked_ms) == (2000, 3000)


async def test_zeros_from_a_power_cut_end_the_file(path: Path) -> None:
    spool, acked_ms = opened(path), 0x1A1_1111_1111
    for name in ("m-1", "m-2", "m-3"):
        spool.add_publication(publication(name))
        spool.add_event("acked", internal_id(name), acked_ms)
    spool.write()
    (file,) = path.parent.iterdir()
    whole = file.read_bytes()
    for cut in range(len(whole) // 3, len(whole) * 2 // 3):
        file.write_bytes(whole[:cut].ljust(len(whole), b"\0"))
        found = left(path)
        assert {"m-1"} <= found.keys() <= {"m-1", "m-2"}
        assert {row.acked_ms for row in found.values()} <= {acked_ms, None}


async def test_a_foreign_file_stops_the_start(path: Path) -> None:
    path.with_name("waiting.0").write_bytes(b"\0\0\0\5phello")
    with pytest.raises(CatalogError, match=r"waiting\.\*"):
        opened(path)


async def test_a_full_disk_is_logged_once_and_raises_nothing(
    path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    spool = opened(path)

    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", full)
        for number in range(3):
            spool.add_publication(publication(f"m-{number}"))
            await next_iteration()
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    spool.close()
    assert left(path) == {}


async def test_the_spool_has_a_size_limit(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ciphermq.v1.catalog.spool.WAITING_METADATA", 2000)
    spool = opened(path)
    for number in range(200):
        spool.add_publication(publication(f"m-{number}"))
        await next_iteration()
    (file,) = path.parent.iterdir()
    assert 1900 < file.stat().st_size < 2200
