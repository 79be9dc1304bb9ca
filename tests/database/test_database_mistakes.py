"""Mistakes that people make with an Outbox or Inbox name their cause, and never a password."""

from __future__ import annotations

import math
import uuid
from pathlib import Path
from typing import Any

import psycopg
import pytest

import ciphermq
from ciphermq.database.address import DatabaseAddress
from ciphermq.database.application import ApplicationSide
from ciphermq.database.operations import query
from ciphermq.database.schema import TableSet
from ciphermq.errors import InboxError, StoreError, UsageError
from ciphermq.protocol import ids
from support.sql.databases import Database

URL = "postgresql://u:hunter2@a/shop"


@pytest.mark.parametrize("store", [ciphermq.Outbox, ciphermq.Inbox])
@pytest.mark.parametrize("where", [URL, Path(URL), "host=a password=hunter2", object()])
def test_sqlite_refuses_what_was_meant_for_postgresql(
    store: Any, where: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UsageError, match=f"Postgres{store.__name__}") as raised:
        store(where, **({"plaintext": True} if store is ciphermq.Outbox else {}))
    assert "hunter2" not in str(raised.value)
    assert not list(tmp_path.iterdir())


def test_an_existing_file_opens_whatever_its_name(tmp_path: Path) -> None:
    ciphermq.Inbox(tmp_path / "a").close()
    ciphermq.Inbox((tmp_path / "a").rename(tmp_path / "a dbname=b")).close()


@pytest.mark.parametrize(
    "where",
    [
        "host=a;dbname=shop;password=hunter2",
        "host=a,password=hunter2",
        "host=a user=u;Pwd=hunter2",
        "postgresql://a/shop&password=hunter2",
        f"dbname={URL}",
    ],
)
def test_a_password_behind_a_wrong_separator_is_not_taken_for_a_name(where: str) -> None:
    with pytest.raises(UsageError) as raised:
        DatabaseAddress(where)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("timeout", [None, 0, -1, math.nan, math.inf])
def test_a_timeout_that_cannot_work_is_refused_at_once(timeout: Any) -> None:
    with pytest.raises(UsageError, match="timeout"):
        ciphermq.PostgresInbox(URL, timeout=timeout)


def test_a_missing_ca_file_is_named(database: Database, tmp_path: Path) -> None:
    url = f"{database.url}?sslmode=verify-full&sslrootcert={tmp_path}/ca.pem"
    with ciphermq.PostgresInbox(url) as inbox, pytest.raises(InboxError, match="sslrootcert"):
        inbox.create_tables()


def test_a_lost_connection_of_the_application_asks_for_a_new_one(database: Database) -> None:
    side = ApplicationSide(TableSet("notes", ["SELECT 1"], failure=StoreError))
    with psycopg.connect(database.url) as connection:
        database.rows(f"SELECT pg_terminate_backend({connection.info.backend_pid}, 60000)")
        for _ in ("as the server says", "as the library remembers"):
            with pytest.raises(StoreError, match="use a new one") as raised:
                side.run(connection, query("SELECT 1"))
            assert raised.value.temporary


def test_a_message_id_may_come_from_a_uuid_column() -> None:
    batch_id = ids.new_batch_id(1)
    assert ids.parse_message_id(uuid.UUID(ids.message_id(batch_id, 3))) == (batch_id, 3)


@pytest.mark.parametrize("message_id", [None, 5, b"x"])
def test_an_invalid_message_id_is_a_usage_error(message_id: Any) -> None:
    with pytest.raises(UsageError):
        ids.parse_message_id(message_id)


@pytest.mark.parametrize("receipt", [(b"a receipt",), "6162"])
def test_a_receipt_of_the_wrong_type_is_not_called_invalid(receipt: Any) -> None:
    with pytest.raises(UsageError):
        ciphermq.verify_receipt(receipt, ids.message_id(ids.new_batch_id(1), 0), ca="", crl="")
