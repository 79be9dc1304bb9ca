"""The programs of the guide to ordering by key do what it says."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from ciphermq import sync
from ciphermq.testing import TemporaryBroker
from support.sql.databases import Database
from support.user.pages import programs
from support.user.terminals import Terminals

pytestmark = pytest.mark.extended

BOOKINGS = [("ab"[cents % 2], cents) for cents in range(20)]
(HANDLER,) = programs("services/order", heading="A key at the handler")
BILLING = """
import os

import ciphermq

service = ciphermq.Service("billing", database=os.environ["DATABASE_URL"])

@service.on_start
async def create_tables(db) -> None:
    await db.execute("CREATE TABLE IF NOT EXISTS ledger (line serial, account text, cents int)")

"""


@pytest.fixture
def broker() -> Iterator[TemporaryBroker]:
    with TemporaryBroker() as made:
        made.identity("billing")
        yield made


@pytest.fixture
def terminals(broker: TemporaryBroker, tmp_path: Path) -> Iterator[Terminals]:
    with Terminals(tmp_path, broker.environment("shop")) as made:
        yield made


@pytest.fixture
def sender(broker: TemporaryBroker) -> sync.Sender:
    return broker.connect_sync("shop").sender("billing")


def test_the_guides_key_at_the_sender_keeps_the_order(
    terminals: Terminals, database: Database
) -> None:
    without_key = HANDLER.replace(', key=lambda booking: booking["account"]', "")
    assert "key=" not in without_key
    terminals.save("billing.py", BILLING + without_key)
    terminals.save("shop.py", *programs("services/order", heading="A key at the sender"))
    terminals.run("python shop.py")
    terminals.start("ciphermq run shop")
    service = terminals.start("ciphermq run billing", DATABASE_URL=database.url).shows(
        "the service is ready"
    )
    query = "SELECT cents FROM ledger ORDER BY account, line"
    service.until(lambda: len(database.rows(query)) == 4)
    assert database.rows(query) == [(500,), (-200,), (-300,), (70,)]


def test_the_guides_service_keeps_each_accounts_order(
    terminals: Terminals, sender: sync.Sender, database: Database
) -> None:
    terminals.save("billing.py", BILLING + HANDLER)
    sender.send_many([json.dumps({"account": name, "cents": cents}) for name, cents in BOOKINGS])
    service = terminals.start("ciphermq run billing", DATABASE_URL=database.url)
    service.shows("the service is ready")
    query = "SELECT account, cents FROM ledger ORDER BY account, line"
    with psycopg.connect(database.url, autocommit=True) as db:
        service.until(lambda: len(db.execute(query).fetchall()) == len(BOOKINGS))
        assert db.execute(query).fetchall() == sorted(BOOKINGS)
    service.stop()


def test_the_guides_plain_receiver_keeps_the_order(
    terminals: Terminals, sender: sync.Sender
) -> None:
    for cents in range(3):
        sender.send(str(cents), headers={"account": "a"})
    (program,) = programs("client/basics", heading="Order by key")
    assert terminals.start(program).shows("a 2\n").output == "a 0\na 1\na 2\n"
