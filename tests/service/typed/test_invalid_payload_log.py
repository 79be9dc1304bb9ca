"""An invalid payload gets one line in the log, whatever the kind of handler."""

from __future__ import annotations

import logging

import pytest
from msgspec import Struct

from ciphermq import Service
from ciphermq.testing import TemporaryBroker


class Order(Struct):
    id: int


def plain(order: Order, db) -> None:
    raise AssertionError(order)


async def job(order: Order) -> None:
    raise AssertionError(order)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("function", "options"),
    [
        (plain, {}),
        (plain, {"batch": 10}),
        (plain, {"key": lambda order: order.id}),
        (job, {"transaction": False}),
    ],
)
def test_an_invalid_payload_logs_one_line_with_its_cause(function, options, tmp_path, caplog):
    billing = Service("billing", database=tmp_path / "billing.db")
    billing.handler(senders=["shop"], **options)(function)
    shop = Service("shop", database=tmp_path / "shop.db")
    with TemporaryBroker() as broker:
        for service in (billing, shop):
            broker.run(service, database=tmp_path / f"{service.name}.db")
        caplog.clear()
        with shop.transaction() as db:
            shop.send(db, {"id": "a secret"}, to="billing")
        broker.wait_until_idle(allow_errors=True)
        lines = [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]
    assert len(lines) == 1, lines
    assert "field=Order.id problem=wrong type reason=invalid-payload" in lines[0]
    assert "a secret" not in lines[0]
