"""The guide's project, with ``ciphermq.django`` among its apps."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psycopg
import pytest

from ciphermq import PostgresInbox, PostgresOutbox
from ciphermq.testing import TemporaryBroker
from support.sql.databases import Database, django_settings
from support.user.pages import blocks, programs
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

SETTINGS, OUTBOX = blocks("client/outbox-inbox", "python", "In Django")
(TESTS,) = programs("services/testing", heading="Test an Outbox in Django")

MORE_TESTS = """
    def test_each_test_begins_empty(self):
        self.assertEqual(outbox.promised, 0)
        take_order("left over")
        self.assertEqual(outbox.promised, 1)
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO ciphermq_inbox_streams VALUES ('a primary key', '')")

    test_each_test_begins_empty_again = test_each_test_begins_empty


from django.db import connection
from django.test import TestCase


class RunsFirst(TestCase):
    setUp = OrderTest.setUp

    def test_with_another_broker(self):
        take_order("rolled back")


outbox.promised  # connects to the real database, before there is one for the tests
"""

OWN_MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    operations = [migrations.RunSQL({!r})]
"""
RELEASED_TABLES = (
    PostgresOutbox.schema_sql() + PostgresInbox.schema_sql() + "DROP TABLE ciphermq_outbox_retained"
)

COMMANDS = """
import django
from django.core.management import CommandError, call_command
django.setup()
for command in {!r}:
    try:
        call_command(*command.split())
    except CommandError as error:
        print("refused:", error)
"""

WORKER = """
import django
django.setup()
from django.db import connection
from ciphermq.testing import TemporaryBroker

def handle(message):
    with connection.cursor() as cursor:
        cursor.execute(message.text)
        print("answer", *cursor.fetchone())

with TemporaryBroker() as broker:
    client = broker.connect_sync("shop")
    client.sender("shop").send_many(["SELECT pg_terminate_backend(pg_backend_pid())", "SELECT 42"])
    client.receiver(limit=2).run(handle)
"""

Python = Callable[..., str]


@pytest.fixture
def python(database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Python:
    """Runs Python in the project, and returns its output."""
    databases = {
        "default": django_settings(database.url),
        "other": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
    }
    files = {
        "__init__": "",
        "migrations/__init__": "",
        "settings": f"DATABASES = {databases!r}\nINSTALLED_APPS = ['shop']\n{SETTINGS}",
        "outbox": OUTBOX,
        "test_orders": TESTS + MORE_TESTS,
    }
    (tmp_path / "shop/migrations").mkdir(parents=True)
    for name, text in files.items():
        (tmp_path / f"shop/{name}.py").write_text(text)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.settings")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")

    def run(*words: str) -> str:
        command = [sys.executable, *words]
        done = subprocess.run(
            command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    return run


@pytest.mark.long
@pytest.mark.parametrize(
    ("runner", "success"),
    [
        ("django test --noinput", "Ran 4 tests"),
        pytest.param("django test --noinput --parallel 2", "Ran 4 tests", marks=pytest.mark.soak),
        ("pytest -p pytest_django.plugin --no-migrations", "4 passed"),
    ],
)
def test_a_projects_tests_leave_nothing_behind(
    python: Python, database: Database, runner: str, success: str
) -> None:
    database.execute(PostgresOutbox.schema_sql())
    assert success in python("-m", *runner.split())
    left = "SELECT datname FROM pg_database WHERE starts_with(datname, %s)"
    assert database.rows(left, f"test_{database.name}") == []


@pytest.mark.long
def test_the_projects_own_migration_of_the_tables_can_stay(
    python: Python, database: Database, tmp_path: Path
) -> None:
    (tmp_path / "shop/migrations/0001_initial.py").write_text(OWN_MIGRATION.format(RELEASED_TABLES))
    commands = ["migrate ciphermq", "migrate", "migrate ciphermq zero"]
    commands += ["migrate ciphermq --database other"]
    commands += ["makemigrations --check", "sqlmigrate ciphermq 0001"]
    output = python("-c", COMMANDS.format(commands))
    assert "refused" not in output
    assert PostgresInbox.schema_sql() in output
    assert database.rows("SELECT FROM ciphermq_outbox_retained") == []


def test_tables_are_taken_over_and_the_relay_sends_their_messages(
    python: Python, database: Database, tmp_path: Path
) -> None:
    database.execute(PostgresOutbox.schema_sql() + PostgresInbox.schema_sql())
    (tmp_path / "shop/tasks.py").write_text(OUTBOX)  # a second object for the same Outbox
    with TemporaryBroker() as broker:
        billing = broker.connect_sync("billing")
        with psycopg.connect(database.url) as connection:
            outbox = PostgresOutbox(database.url, identity=broker.identity("shop"))
            outbox.add(connection, "from before", to="billing")
        database.execute("DROP TABLE ciphermq_outbox_retained")  # as in an early release
        command = [sys.executable, "-c", COMMANDS.format(["migrate", "ciphermq_relay"])]
        environment = os.environ | broker.environment("shop")
        with subprocess.Popen(command, cwd=tmp_path, env=environment) as relay:
            try:
                texts = [message.text for message in billing.receiver(limit=1, timeout=TIMEOUT)]
            finally:
                relay.terminate()
    assert (texts, relay.returncode) == (["from before"], 0)
    assert database.rows("SELECT holder FROM ciphermq_outbox_relay") == [("",)]
    assert database.rows("SELECT FROM ciphermq_outbox_retained") == []


@pytest.mark.long
def test_the_relay_says_why_it_cannot_start(python: Python, tmp_path: Path) -> None:
    (tmp_path / "shop/tasks.py").write_text(OUTBOX.replace('"shop"', '"./nobody"'))
    causes = {
        "": "2 PostgresOutbox",
        "shop.outbox.mistyped": "mistyped",
        "shop.outbox.inbox": "not a PostgresOutbox",
        "shop.tasks.outbox": "nobody",
    }
    output = python("-c", COMMANDS.format([f"ciphermq_relay {path}" for path in causes]))
    for refusal, cause in zip(output.split("refused:")[1:], causes.values(), strict=True):
        assert cause in refusal


def test_a_handler_gets_a_new_connection_after_it_has_lost_one(python: Python) -> None:
    assert "answer 42" in python("-c", WORKER)
