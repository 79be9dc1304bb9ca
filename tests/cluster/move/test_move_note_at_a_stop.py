"""The note of a move, as a stopping server leaves it."""

from __future__ import annotations

import asyncio

import pytest

from ciphermq.cluster.move import progress
from ciphermq.cluster.move.progress import LeftMessages, MoveProgress
from ciphermq.server.storage.move_note import MoveFile, MoveNote

pytestmark = pytest.mark.extended


async def test_a_stop_drops_no_write_that_waits_for_its_thread(tmp_path, monkeypatch):
    file = MoveFile(tmp_path / "engine-move.json")
    moving = MoveProgress(file, MoveNote(target="embedded"), lambda: LeftMessages(0, {}))
    await moving.begin()
    waits, begins = asyncio.Event(), asyncio.Event()

    async def in_a_late_thread(function, *arguments):
        waits.set()
        await begins.wait()
        function(*arguments)

    monkeypatch.setattr(progress, "in_thread", in_a_late_thread)
    moving.moved = 8
    await waits.wait()
    stopping = asyncio.create_task(moving.stop())
    await asyncio.sleep(0)
    begins.set()
    await stopping
    assert file.read().moved == 8
