"""A relay reports no error while the thread that has locked its Outbox is at a breakpoint."""

from __future__ import annotations

import asyncio
import io
import os
import pdb  # noqa: T100 - the debugger is the subject
import sqlite3
from contextlib import closing

import pytest

from ciphermq import Outbox
from ciphermq._common.process import debugger
from ciphermq.database.sqlite.store import SqliteStore
from support.waiting import until_async

pytestmark = pytest.mark.extended

LOCKED = "the outbox can't be used for now"


def errors(caplog) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]


def stop_at_a_breakpoint(keyboard: int) -> None:
    with os.fdopen(keyboard) as commands:
        pdb.Pdb(stdin=commands, stdout=io.StringIO(), nosigint=True, readrc=False).set_trace()
        return


async def test_a_locked_outbox_is_an_error_only_after_the_stop(
    alice, bob, tmp_path, caplog, monkeypatch
):
    monkeypatch.setitem(SqliteStore.__init__.__kwdefaults__, "timeout", 0.05)
    monkeypatch.setattr("ciphermq.client.outbox.relay.relay.OUTBOX_HOLD", 0.05)
    file = tmp_path / "outbox.db"
    keyboard, typed = os.pipe()
    with (
        debugger.watching(),
        Outbox(file, plaintext=True) as outbox,
        closing(sqlite3.connect(file)) as handler,
        os.fdopen(typed, "w", buffering=1) as developer,
    ):
        stop = asyncio.create_task(asyncio.to_thread(stop_at_a_breakpoint, keyboard))
        await until_async(debugger.is_stopped)
        async with alice.relay(outbox) as relay:
            await relay.drained()
            # The relay has a row to send, but can't write until the handler commits.
            outbox.add("order", to="bob")
            handler.execute("BEGIN IMMEDIATE")
            await until_async(lambda: relay._store_error)
            assert not errors(caplog)
            developer.write("continue\n")
            await stop
            await until_async(lambda: any(LOCKED in error for error in errors(caplog)))
            handler.rollback()
            await until_async(lambda: relay.confirmed == 1)
