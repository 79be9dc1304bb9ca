"""A blocking worker in a process that has imported Django."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

WORKER = """
from django.conf import settings
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}})
from django.db import connection, connections
from ciphermq.testing import TemporaryBroker

del type(connections["default"]).is_usable  # as in a backend that doesn't implement it

def handle(message):
    with connection.cursor() as cursor:
        cursor.execute(message.text)
        print("answer", *cursor.fetchone())

with TemporaryBroker() as broker:
    client = broker.connect_sync("shop")
    client.sender("shop").send_many(["SELECT * FROM missing", "SELECT 42"])
    client.receiver(limit=2).run(handle)
"""


def test_a_connection_that_cannot_be_checked_fails_no_message(tmp_path: Path) -> None:
    command = [sys.executable, "-c", WORKER]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT)
    assert "answer 42" in done.stdout, done.stderr
