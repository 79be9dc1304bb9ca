"""The first example of the guide to PostgreSQL runs. tests/kombu runs its Django project."""

from __future__ import annotations

import os
import subprocess
import sys

from ciphermq.testing import TemporaryBroker
from support.databases import Database
from support.pages import DOCS, blocks


def test_the_first_example(database: Database) -> None:
    database.execute("CREATE TABLE orders (what text); CREATE TABLE invoices (what text)")
    shop, billing = blocks(DOCS / "guides/postgresql.md", "python", "A first example")
    with TemporaryBroker() as broker:
        broker.environment("billing")
        environment = os.environ | broker.environment("shop") | {"DATABASE_URL": database.url}
        for program in (shop, billing):
            subprocess.run([sys.executable, "-c", program], env=environment, check=True)
    assert database.rows("SELECT * FROM orders, invoices") == [("2 chairs", "2 chairs")]
