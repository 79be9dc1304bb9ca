"""psycopg2's commit can't be hooked, so the guard's closing statements are sent just before it."""

from __future__ import annotations

import psycopg2.extensions
import pytest
import sqlalchemy
from sqlalchemy.orm import sessionmaker

from ciphermq import Service
from support.queues.services import Order, place
from support.waiting import until

pytestmark = pytest.mark.long


def test_the_guards_closing_statements_share_one_round_trip(database, broker, shop):
    statements = []

    class NotingCursor(psycopg2.extensions.cursor):
        def execute(self, query, values=None):
            statements.append(query)
            return super().execute(query, values)

    url = database.url.replace("postgresql", "postgresql+psycopg2", 1)
    engine = sqlalchemy.create_engine(url)

    @sqlalchemy.event.listens_for(engine, "connect")
    def note_statements(connection, _record):
        connection.cursor_factory = NotingCursor

    service = Service("billing", database="unused.db")

    @service.handler(senders="shop")
    def bill(order: Order, db):
        db.execute(sqlalchemy.text("SELECT 1"))

    broker.run(service, database=sessionmaker(engine))
    (sent,) = place(shop, 1)
    until(lambda: shop.state(sent).status == "done")
    closing = [each for each in statements if "CLOSE ciphermq_guard" in each]
    assert closing
    assert all("synchronous_commit" in each for each in closing)
    engine.dispose()
