"""A broker, a service that sends, and each kind of database."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ciphermq import Service
from ciphermq._common import limits
from ciphermq.client.receiving.calls import handling, shared_transactions
from ciphermq.testing import TemporaryBroker
from support.waiting import scaled


@pytest.fixture
def broker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TemporaryBroker]:
    """Ask for it after the database, so that its services end first."""
    monkeypatch.setattr(limits, "NACK_BACKOFF_INITIAL", 0.01)
    monkeypatch.setattr(handling, "REQUEUE_PAUSE_INITIAL", 0.01)
    # After a minute, a sender resends a message that has no receipt. That would hide a lost message
    # or receipt from a longer wait, so the default timeouts are only scaled.
    for method in (TemporaryBroker.run, TemporaryBroker.wait_until_idle):
        defaults = method.__kwdefaults__
        monkeypatch.setitem(defaults, "timeout", scaled(defaults["timeout"]))
    with TemporaryBroker() as broker:
        with broker.connect_sync("billing") as client:
            client.update_queue("billing", max_tries=3)
        yield broker


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "billing.db"


@pytest.fixture(params=["delete", "wal"])
def journal(request: pytest.FixtureRequest, file: Path) -> str:
    """Give `file` each of the two usual journal modes, as an application would."""
    with closing(sqlite3.connect(file)) as db:
        db.execute(f"PRAGMA journal_mode = {request.param}")
    return str(request.param)


@pytest.fixture(params=["sqlite", "postgres"])
def where(request: pytest.FixtureRequest, file: Path) -> object:
    return file if request.param == "sqlite" else request.getfixturevalue("database").url


@pytest.fixture
def shop(file: Path, broker: TemporaryBroker) -> Service:
    service = Service("shop", database="unused.db")
    broker.run(service, database=file.with_name("shop.db"))
    return service


@pytest.fixture
def full_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """With `batch`, even the first few messages share a transaction."""
    monkeypatch.setattr(shared_transactions, "_UNMEASURED_CALL", 1e-6)
