"""A Django project's own tests under `InlineRunner`."""

from __future__ import annotations

import subprocess
import sys

import pytest

from support.sql.databases import django_settings
from support.user.pages import programs

pytestmark = pytest.mark.long

(GUIDE,) = programs("services/testing", heading="Stay inside the test's transaction")

MANAGE = """
import multiprocessing, os, sys
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    multiprocessing.set_start_method(sys.argv.pop())
    execute_from_command_line(sys.argv)
"""

RUNNER = """
from ciphermq.django.testing import InlineRunner
from django.test.runner import DiscoverRunner

class LibrarysRunner(DiscoverRunner):
    def run_tests(self, *args, **kwargs):
        print("the project's runner")
        return super().run_tests(*args, **kwargs)

class Own(InlineRunner, LibrarysRunner):
    pass
"""

TESTS = """
import ciphermq
from asgiref.sync import sync_to_async
from ciphermq.errors import UsageError
from ciphermq.testing import InlineBroker
from django.contrib.contenttypes.models import ContentType as Note
from django.core.management import BaseCommand, call_command
from django.db import connection, transaction
from django.http import HttpResponse
from django.test import TestCase, TransactionTestCase
from django.urls import path

service = ciphermq.Service("app", database=connection)
events = []

@service.handler(senders="app")
def job(what: str, db):
    Note.objects.create(app_label="note", model=what)
    transaction.on_commit(lambda: events.append(f"after {what}"))
    events.append(what)
    if what == "fails":
        raise KeyError

@service.handler(senders="app", topic="plain", transaction=False)
def slow_job(what: str):
    for each in (what, "undone"):
        with transaction.atomic():
            transaction.on_commit(lambda each=each: events.append(f"after {each}"))
            transaction.set_rollback(each == "undone")
    if what == "fails":
        raise KeyError

@service.handler(senders="app", topic="async", transaction=False)
async def slow_async_job(what: str):
    await sync_to_async(slow_job)(what)

def view(request):
    service.send(connection, "view", to="app")
    return HttpResponse()

urlpatterns = [path("atomic", transaction.atomic(view)), path("bare", view)]

class Command(BaseCommand):
    def handle(self, **options):
        view(None)

class Cases:
    def test_that_knows_nothing(self):
        with self.assertNumQueries(2):  # those of `atomic`
            self.client.get("/atomic")

    def test_a_view_hook_or_command_without_a_transaction_fails(self):
        with self.assertRaisesMessage(UsageError, "atomic"):
            self.client.get("/bare")
        with self.assertRaisesMessage(UsageError, "atomic"):
            with TestCase.captureOnCommitCallbacks(execute=True), transaction.atomic():
                transaction.on_commit(lambda: view(None))
        with self.assertRaisesMessage(UsageError, "atomic"):
            call_command(Command())

    async def test_a_view_without_a_transaction_fails_under_the_async_client(self):
        with self.assertRaisesMessage(UsageError, "atomic"):
            await self.async_client.get("/bare")
        await self.async_client.get("/atomic")

    def test_rollbacks_and_hooks(self):
        events.clear()
        inline = self.enterContext(InlineBroker())
        for what in ("first", "undone", "second", "fails"):
            with transaction.atomic():
                service.send(connection, what, to="app")
                transaction.set_rollback(what == "undone")
        with self.assertRaises(KeyError), TestCase.captureOnCommitCallbacks(execute=True):
            inline.run_until_idle(service)
        assert events == ["first", "after first", "second", "after second", "fails"], events
        assert Note.objects.filter(app_label="note").count() == 2

    async def test_hooks_of_a_handler_without_a_transaction(self):
        send = sync_to_async(transaction.atomic(service.send))
        for topic in ("plain", "async"):
            events.clear()
            with InlineBroker() as inline:
                for what in ("first", "fails"):
                    await send(connection, what, to="app", topic=topic)
                with self.assertRaises(KeyError):
                    await inline.run_until_idle_async(service)
            assert events == ["after first", "after fails"], (topic, events)

    async def test_async(self):
        with InlineBroker() as inline:
            await sync_to_async(self.client.get)("/atomic")
            await inline.run_until_idle_async(service)
        assert await Note.objects.filter(model="view").aexists()

class RolledBack(Cases, TestCase):
    @classmethod
    def setUpTestData(cls):
        service.send(connection, "fixture", to="app")

    async def test_a_helper_may_rely_on_its_callers_transaction(self):
        await self.async_client.get("/atomic")
        await sync_to_async(service.send)(connection, "helper", to="app")

class AsInTheGuide(BaseTestCase):
    def test_jobs_run_after_each_request(self):
        self.client.get("/atomic")
        assert Note.objects.filter(model="view").exists()

class Committed(Cases, TransactionTestCase):
    pass
"""


@pytest.mark.parametrize(
    ("vendor", "runner", "processes", "start_method"),
    [
        ("postgres", "ciphermq.django.testing.InlineRunner", 1, "spawn"),
        pytest.param("sqlite", "runner.Own", 2, "fork", marks=pytest.mark.posix),
        ("sqlite", "runner.Own", 2, "spawn"),
    ],
)
def test_a_projects_tests_pass(tmp_path, request, vendor, runner, processes, start_method):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "app.db"}
    if vendor == "postgres":
        database = django_settings(request.getfixturevalue("database").url)
    settings = {
        "DATABASES": {"default": database},
        "INSTALLED_APPS": ["django.contrib.contenttypes", "ciphermq.django"],
        "ROOT_URLCONF": "tests",
        "SECRET_KEY": "test",
        "TEST_RUNNER": runner,
    }
    files = {"manage": MANAGE, "runner": RUNNER, "tests": GUIDE + TESTS}
    for name, source in (files | {"settings": f"globals().update({settings})"}).items():
        (tmp_path / f"{name}.py").write_text(source)
    command = [sys.executable, "manage.py", "test", f"--parallel={processes}", start_method]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, "Ran 14 tests" in done.stderr) == (0, True), done.stdout + done.stderr
    assert ("the project's runner" in done.stdout) == (runner == "runner.Own")
