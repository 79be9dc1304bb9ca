"""The guide's Django project: a task is sent with its caller's commit, and has its effect once."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg
import pytest
from celery import Celery
from celery_apps import Application, application
from kombu_connections import wait_until

from ciphermq import PostgresOutbox, Receipts, sync
from ciphermq.errors import BatchTooLarge, UsageError
from ciphermq.kombu import celery_hooks
from ciphermq.kombu.tasks import TransactionalTask
from ciphermq.testing import TemporaryBroker
from kombu import Connection
from support.sql.databases import Database, django_settings, url_of
from support.user.pages import programs
from support.waiting import TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.extended]

TASKS, VIEWS = programs("extensions/celery", heading="Run a task exactly once")

MODELS = """
from django.db import models

class Order(models.Model):
    what = models.TextField()

class Invoice(models.Model):
    order_id = models.IntegerField()
"""

MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    operations = [migrations.RunSQL({!r})]
"""
OWN_TABLES = """
CREATE TABLE shop_order (id serial PRIMARY KEY, what text);
CREATE TABLE shop_invoice (id serial PRIMARY KEY, order_id integer);
"""

# Each task that misbehaves does so once, and notes that in a file.
MORE_TASKS = """
import os, signal
from celery import signals
from celery.exceptions import Ignore
from django.db import transaction
from ciphermq.kombu import tasks

tasks.TASK_REQUEUE_PAUSE = 0.1

def first_time(name):
    if os.path.exists(name):
        return False
    open(name, "w").close()
    return True

def die_once(name):
    if first_time(name):
        os.kill(os.getpid(), signal.SIGKILL)

@app.task(base=ShopTask)
def dies_before_commit(number):
    bill(number)
    die_once(f"died-{number}")

@app.task(base=ShopTask)
def dies_after_commit(number):
    bill(number)
    connection.on_commit(lambda: die_once(f"died-{number}"))

@app.task(base=ShopTask, bind=True)
def retries(self, number):
    bill(number)
    if first_time(f"retried-{number}"):
        raise self.retry(countdown=0.1)

@signals.task_retry.connect
def dies_after_its_retry(request, **_):
    die_once(f"died-{request.args[0]}")

@app.task(base=ShopTask, autoretry_for=[KeyError], default_retry_delay=0)
def retries_by_itself(number):
    bill(number)
    if first_time(f"retried-{number}"):
        raise KeyError

@app.task(base=ShopTask)
def loses_its_connection(number):
    bill(number)
    if first_time(f"lost-{number}"):
        connection.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")

@app.task(base=ShopTask)
def calls(number):
    bill.delay(number)
    die_once(f"died-{number}")

@app.task(base=ShopTask, bind=True)
def is_replaced(self, number):
    return self.replace(bill.s(number))

@app.task(base=ShopTask)
def fails_to_send_mail(number):
    connection.on_commit(lambda: open("no mail server"))
    return number

@app.task(base=ShopTask, time_limit=3)
def hangs(number):
    bill(number)
    if first_time(f"hung-{number}"):
        signal.pause()

@app.task(base=ShopTask)
def fails(number):
    bill(number)
    raise KeyError(number)

generators = []

def suspended_in_atomic(alias="default"):
    with transaction.atomic(alias):
        yield

@app.task(base=ShopTask)
def leaves_a_block_open(number):
    generators.append(suspended_in_atomic())
    next(generators[-1])
    bill(number)

@app.task(base=ShopTask)
def leaves_a_block_open_elsewhere(number, is_ignored):
    generators.append(suspended_in_atomic("other"))
    next(generators[-1])
    bill(number)
    if is_ignored:
        raise Ignore
"""

REQUESTS = """
import django
django.setup()
from django.db import transaction
from django.test import RequestFactory
from shop import tasks, views

request = RequestFactory().post("/", {"what": "2 chairs"})
with transaction.atomic():
    views.take_order(request)
    tasks.bill.delay_on_commit(202)
    transaction.set_rollback(True)
print(views.take_order(request).content.decode())
with transaction.atomic():
    tasks.leaves_a_block_open.delay(203)
    tasks.leaves_a_block_open_elsewhere.delay(204, False)
    tasks.leaves_a_block_open_elsewhere.delay(205, True)
    tasks.dies_before_commit.delay(101)
    tasks.dies_after_commit.delay(102)
    tasks.retries.delay(103)
    tasks.retries_by_itself.delay(104)
    tasks.loses_its_connection.delay(105)
    tasks.calls.delay(106)
    tasks.is_replaced.delay(107)
    (tasks.bill.si(108) | tasks.bill.si(109)).delay()
    tasks.bill.apply_async([110], countdown=0.5, compression="zlib")
    (tasks.fails_to_send_mail.s(111) | tasks.bill.s()).delay()
    tasks.bill.delay_on_commit(112)
    tasks.hangs.delay(115)
    tasks.fails.delay(200)
tasks.bill.apply_async_on_commit([113])
tasks.app.conf.task_always_eager = True
with transaction.atomic():
    tasks.fails.delay(201)
    tasks.bill.delay_on_commit(114)
"""

CALLS_WITH_RECEIPTS = """
for task, number in (tasks.bill, 1), (tasks.bill, 2), (tasks.fails, 3):
    with transaction.atomic():
        task.apply_async([number], queue="receipted")
"""


@pytest.fixture(scope="module")
def temporary() -> Iterator[TemporaryBroker]:
    with TemporaryBroker() as broker:
        yield broker


type ClientOf = Callable[[str], sync.Client]


@pytest.fixture
def client_of(temporary: TemporaryBroker) -> Iterator[ClientOf]:
    """Connects clients that end with the test, and not with the module's broker."""
    with ExitStack() as stack:
        yield lambda name: stack.enter_context(temporary.connect_sync(name))


@pytest.fixture
def project(
    temporary: TemporaryBroker, database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Application]:
    apps = ["shop", "ciphermq.django"]
    other = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "other.db")}
    databases = {"default": django_settings(database.url), "other": other}
    files = {
        "__init__": "",
        "settings": f"DATABASES = {databases!r}\nINSTALLED_APPS = {apps}\nUSE_TZ = True",
        "models": MODELS,
        "migrations/__init__": "",
        "migrations/0001_initial": MIGRATION.format(OWN_TABLES),
        "tasks": TASKS.replace("receipts=True", "receipts=False") + MORE_TASKS,
        "views": VIEWS,
    }
    (tmp_path / "shop/migrations").mkdir(parents=True)
    for name, text in files.items():
        (tmp_path / f"shop/{name}.py").write_text(text)
    for name, value in temporary.environment("shop").items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.settings")
    with application(tmp_path, "") as made:
        yield made


def python(project: Application, *words: str, **environment: str) -> str:
    done = subprocess.run(
        [sys.executable, *words],
        cwd=project.directory,
        env=os.environ | environment,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.needs("django")
@pytest.mark.timeout(600)
def test_each_committed_task_has_its_effect_once(
    project: Application, client_of: ClientOf, database: Database
) -> None:
    python(project, "-m", "django", "migrate")
    order = json.loads(python(project, "-c", REQUESTS, CIPHERMQ_URL="cmq://localhost:1"))["order"]
    assert database.rows("SELECT id FROM shop_order") == [(order,)]
    words = ["worker", "-l", "info", "-c", "1", "--without-mingle"]
    for name in "ab":
        project.start(name, "celery", "-A", "shop.tasks", *words, "-n", name)
    for name in "ab":
        project.wait_for(name, " ready.")
    project.start("relay", "django", "ciphermq_relay")
    admin = client_of("admin")

    def invoices() -> list[int]:
        return [n for (n,) in database.rows("SELECT order_id FROM shop_invoice ORDER BY 1")]

    def logs() -> str:
        return f"{invoices()}\n{project.logs()}"

    def idle() -> bool:
        waiting = database.rows(
            "SELECT FROM ciphermq_outbox_waiting UNION ALL SELECT FROM ciphermq_outbox_sealed"
        )
        (queue,) = [row for row in admin.rows("queues", "celery") if row["name"] == "celery"]
        return not waiting and not any(queue[name] for name in queue if name.startswith("messages"))

    expected = [order, *range(101, 116)]
    for number in expected:
        wait_until(lambda number=number: number in invoices(), logs, pause=0.2)
    wait_until(idle, logs, pause=0.2)
    assert invoices() == expected, logs()
    died = {path.name for path in project.directory.glob("died-*")}
    assert died == {f"died-{number}" for number in (101, 102, 103, 104, 106)}
    assert sum(each["messages"] for each in admin.peek("dead.celery")) == 4
    assert all(" succeeded in " in project.log(name) for name in "ab")


@pytest.mark.needs("django")
@pytest.mark.timeout(600)
def test_with_receipts_a_task_that_the_broker_loses_is_sent_again(
    project: Application, client_of: ClientOf, database: Database
) -> None:
    tasks = TASKS.replace("receipts=True", "receipts=ciphermq.Receipts(resend_after=1)")
    assert tasks != TASKS
    (project.directory / "shop/tasks.py").write_text(tasks + MORE_TASKS)
    python(project, "-m", "django", "migrate")
    python(project, "-c", REQUESTS.partition("request =")[0] + CALLS_WITH_RECEIPTS)
    admin = client_of("admin")
    client_of("shop").declare_queue("receipted")
    project.start("relay", "django", "ciphermq_relay")
    wait_until(lambda: admin.purge("receipted"), lambda: project.log("relay"), pause=0.2)
    words = ["worker", "-P", "solo", "-Q", "receipted", "--without-mingle"]
    project.start("worker", "celery", "-A", "shop.tasks", *words)

    def logs() -> str:
        return project.log("worker") + project.log("relay")

    outcomes = "SELECT DISTINCT id, done FROM ciphermq_outbox_outcome ORDER BY done"
    wait_until(lambda: len(database.rows(outcomes)) == 3, logs, pause=0.2)
    assert [done for _, done in database.rows(outcomes)] == [0, 1, 1]
    assert database.rows("SELECT order_id FROM shop_invoice ORDER BY 1") == [(1,), (2,)]


@pytest.mark.needs("django")
def test_a_database_outage_costs_two_workers_no_delivery_attempt_and_one_warning_each(
    project: Application, client_of: ClientOf, database: Database
) -> None:
    python(project, "-m", "django", "migrate")
    client_of("shop").declare_queue("once", max_tries=3)
    words = ["worker", "-l", "info", "-c", "1", "--prefetch-multiplier", "1", "-Q", "once"]
    with psycopg.connect(url_of("postgres", database.server.port), autocommit=True) as server:
        server.execute(f"ALTER DATABASE {database.name} ALLOW_CONNECTIONS false")
        try:
            for name in "ab":
                project.start(
                    name, "celery", "-A", "shop.tasks", *words, "-n", name, "--without-mingle"
                )
            with Celery(broker="cmq://", set_as_current=False) as app:
                for number in range(4):
                    app.send_task("shop.tasks.bill", [number], queue="once")
                app.pool.force_close_all()
            wait_until(
                lambda: all(project.log(name).count("] received") > 7 for name in "ab"),
                project.logs,
                pause=0.2,
            )
            assert [project.log(name).count("a task is requeued") for name in "ab"] == [1, 1]
        finally:
            server.execute(f"ALTER DATABASE {database.name} ALLOW_CONNECTIONS true")
    invoices = "SELECT order_id FROM shop_invoice ORDER BY 1"
    wait_until(lambda: len(database.rows(invoices)) >= 4, project.logs, pause=0.2)
    assert database.rows(invoices) == [(0,), (1,), (2,), (3,)]


# --- in this process ------------------------------------------------------------------------------


@pytest.fixture
def caller(
    temporary: TemporaryBroker, database: Database
) -> Iterator[tuple[Any, psycopg.Connection[Any]]]:
    """A task on psycopg, under a prefix, and its connection."""
    identity = temporary.environment("shop")["CIPHERMQ_IDENTITY"]
    with (
        psycopg.connect(database.url, autocommit=True) as connection,
        PostgresOutbox(database.url, identity=identity) as outbox,
        Celery(broker=f"{temporary.url}/eu?identity={identity}", set_as_current=False) as app,
    ):
        outbox.create_tables()

        @app.task(base=TransactionalTask, database=connection, outbox=outbox, shared=False)
        def note(text: str) -> str:
            return text

        yield note, connection


def test_calls_that_would_not_be_in_the_transaction_are_refused(caller: Any) -> None:
    note, connection = caller
    with pytest.raises(UsageError, match="autocommit"):
        note.delay("alone")
    with connection.transaction():
        with pytest.raises(UsageError, match="`database`"):
            note.apply_async(["past"], connection=connection)
        with pytest.raises(BatchTooLarge):
            note.delay("x" * 2**21)
    assert note.outbox.promised == 0
    assert note("called directly") == "called directly"
    note.app.conf.task_always_eager = True
    assert note.delay("eager").get() == "eager"


def test_a_task_arrives_under_its_prefix_with_an_origin_that_its_sender_cannot_choose(
    caller: Any, client_of: ClientOf
) -> None:
    note, connection = caller
    note.app.conf.task_send_sent_event = True
    with Connection(note.app.conf.broker_url) as kombu, kombu.SimpleQueue("notes") as queue:
        with connection.transaction():
            sent = note.apply_async(["hello"], queue="notes", **{celery_hooks.ORIGIN: "forged"})
        with note.app.producer_or_acquire() as producer:  # as `celery beat` calls it
            note.apply_async(["periodic"], queue="notes", producer=producer)
        assert note.outbox.promised == 2
        client_of("shop").drain(note.outbox, limit=TIMEOUT)
        message = queue.get(timeout=TIMEOUT)
    assert (message.headers["id"], message.payload[0]) == (sent.id, ["hello"])
    origin, _ = json.loads(message.properties[celery_hooks.ORIGIN])
    assert (origin["sender"], origin["queue"]) == ("shop", "eu.notes")


def test_a_task_that_is_sent_again_while_it_runs_leaves_no_copy_at_the_broker(
    caller: Any, client_of: ClientOf, database: Database
) -> None:
    note, connection = caller
    shop, admin = client_of("shop"), client_of("admin")
    policy = Receipts(resend_after=1)
    note.outbox = outbox = PostgresOutbox(database.url, identity=shop.identity, receipts=policy)

    def queue_row() -> dict[str, Any]:
        return next(row for row in admin.rows("queues", "eu.slow") if row["name"] == "eu.slow")

    with outbox, Connection(note.app.conf.broker_url) as kombu, kombu.SimpleQueue("slow") as queue:
        with connection.transaction():
            note.apply_async(["slow"], queue="slow")
        with shop.relay(outbox) as relay:
            message = queue.get(timeout=TIMEOUT)
            wait_until(lambda: relay.confirmed > 1, pause=0.1)
            message.ack()
            relay.drained(TIMEOUT)
        assert outbox.promised == 0
        wait_until(lambda: not any(v for k, v in queue_row().items() if k.startswith("messages")))
