"""The programs of the guide to ordering by key do what it says."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from ciphermq import sync
from ciphermq.testing import TemporaryBroker
from support.databases import Database
from support.pages import commands, programs
from support.terminals import Terminals

pytestmark = pytest.mark.extended

BOOKINGS = [("ab"[cents % 2], cents) for cents in range(20)]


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


def test_a_key_at_the_sender(terminals: Terminals, database: Database) -> None:
    for name, program in zip(("shop.py", "billing.py"), programs("order"), strict=True):
        terminals.save(name, program)
    send, shop, billing = commands("order")
    terminals.run(send)
    terminals.start(shop)
    service = terminals.start(billing, DATABASE_URL=database.url).shows("the service is ready")
    query = "SELECT cents FROM ledger ORDER BY account, line"
    service.until(lambda: len(database.rows(query)) == 4)
    assert database.rows(query) == [(500,), (-200,), (-300,), (70,)]


def test_the_service(terminals: Terminals, sender: sync.Sender, database: Database) -> None:
    terminals.save("billing.py", programs("order-in-handlers")[0])
    sender.send_many([json.dumps({"account": name, "cents": cents}) for name, cents in BOOKINGS])
    service = terminals.start(*commands("order-in-handlers"), DATABASE_URL=database.url)
    service.shows("the service is ready")
    query = "SELECT account, cents FROM ledger ORDER BY account, line"
    with psycopg.connect(database.url, autocommit=True) as db:
        service.until(lambda: len(db.execute(query).fetchall()) == len(BOOKINGS))
        assert db.execute(query).fetchall() == sorted(BOOKINGS)
    service.stop()


def test_without_service(terminals: Terminals, sender: sync.Sender) -> None:
    for cents in range(3):
        sender.send(str(cents), headers={"account": "a"})
    assert (
        terminals.start(programs("order-in-handlers")[1]).shows("a 2\n").output == "a 0\na 1\na 2\n"
    )
