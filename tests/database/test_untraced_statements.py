"""The statements of CipherMQ's own connection, such as a relay's polls, make no spans."""

from __future__ import annotations

from contextlib import closing

import pytest
from opentelemetry import context

from ciphermq.client.outbox.postgres.postgres_tables import TABLES
from ciphermq.database.connection import OwnConnection
from ciphermq.database.operations import Operation, Sql
from support.sql.databases import Database

pytestmark = pytest.mark.extended


def is_suppressed() -> bool:
    """What OpenTelemetry's instrumentations ask before they begin a span."""
    return bool(context.get_value("suppress_instrumentation"))


def test_only_our_own_statements_suppress_instrumentation(database: Database) -> None:
    def asking() -> Operation[bool]:
        yield Sql("SELECT 1")
        return is_suppressed()

    with closing(OwnConnection(database.url, TABLES)) as connection:
        connection.create_tables()
        assert (connection.read(asking()), connection.run(asking())) == (True, True)
    assert not is_suppressed()
