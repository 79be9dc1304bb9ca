"""A worker that ends is gone, and its end harms no job that only waited."""

from __future__ import annotations

import asyncio
import fcntl
import socket
import subprocess
import sys
from contextlib import AsyncExitStack

import pytest

from ciphermq import Service
from ciphermq.service.borrowed import BorrowedConnection
from ciphermq.testing.processes import free_port
from service.helpers.handler_stacks import STACKS, Stack
from service.helpers.service_processes import started
from support.queues.services import dead_letters, place
from support.waiting import TIMEOUT, scaled, until, until_async

pytestmark = pytest.mark.extended

HEAD = """
import asyncio, atexit, logging.handlers, os, time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
import ciphermq
from ciphermq._common import limits
from ciphermq.service import runner

limits.SERVICE_EXIT_GRACE = 0.3
runner._HUNG_POLL = 0.05
service = ciphermq.Service("billing", database=os.environ.get("DATABASE", "billing.db"))
"""
SETTINGS = 'INSTALLED_APPS = ["ciphermq.django"]'
each_command = pytest.mark.parametrize(
    "command",
    [
        "ciphermq run app",
        pytest.param(
            "django ciphermq_run app --settings settings", marks=pytest.mark.needs("django")
        ),
    ],
)

HUNG_IN_POOL = """
log = logging.getLogger("app")
log.addHandler(logging.handlers.MemoryHandler(100, target=logging.FileHandler("buffered.log")))

@service.handler(senders="shop", transaction=False, timeout=0.5)
def hang(order: dict):
    log.warning("the job has begun")
    with {pool}(1) as pool:
        pool.submit(time.sleep, 3600).result()
"""


@each_command
@pytest.mark.parametrize("pool", ["ThreadPoolExecutor", "ProcessPoolExecutor"])
def test_a_worker_exits_although_its_job_hangs_in_a_pool(tmp_path, broker, shop, command, pool):
    (tmp_path / "settings.py").write_text(SETTINGS)
    place(shop, 1)
    with started(broker, tmp_path, HEAD + HUNG_IN_POOL.format(pool=pool), command) as worker:
        worker.wait_for("is hung")
        assert worker.process.wait(scaled(60)) == 1
    assert "the job has begun" in (tmp_path / "buffered.log").read_text()


HUNG_IN_LOOP = """
@service.handler(senders="shop", transaction=False)
async def leave_a_thread(order: dict):
    asyncio.get_running_loop().run_in_executor(None, time.sleep, 3600)
    print("the job has begun")
"""


@each_command
def test_a_stopped_worker_exits_although_its_loops_pool_hangs(tmp_path, broker, shop, command):
    (tmp_path / "settings.py").write_text(SETTINGS)
    place(shop, 1)
    with started(broker, tmp_path, HEAD + HUNG_IN_LOOP, command) as worker:
        worker.wait_for("the job has begun")
        worker.process.terminate()
        assert worker.process.wait(scaled(60)) == 0


def test_an_ordinary_exit_runs_even_a_slow_atexit_function(tmp_path, broker):
    module = HEAD + 'atexit.register(lambda: time.sleep(1) or print("cleaned up"))'
    with started(broker, tmp_path, module) as worker:
        worker.wait_for("the service is ready")
        worker.process.terminate()
        assert worker.process.wait(TIMEOUT) == 0
        assert "cleaned up" in worker.log


CALLS_COMMAND = """
import threading
import django
from django.conf import settings
from django.core.management import CommandError, call_command
from ciphermq._common import limits

limits.SERVICE_EXIT_GRACE = 0.01
settings.configure(INSTALLED_APPS=["ciphermq.django"])
django.setup()
try:
    call_command("ciphermq_run", "missing")
except CommandError:
    threading.Timer(1, print, ["the thread has finished"]).start()
"""


@pytest.mark.long
@pytest.mark.needs("django")
def test_call_command_leaves_the_exit_to_its_caller():
    assert b"has finished" in subprocess.check_output([sys.executable, "-c", CALLS_COMMAND])


FORKS = """
@service.handler(senders="shop")
def fork(order: dict, db):
    if os.fork() == 0:
        print("the child runs")
    time.sleep(3600)
"""


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_a_forked_child_keeps_no_lock_and_no_port(
    tmp_path, broker, shop, request, monkeypatch, kind
):
    if kind == "postgres":
        database = request.getfixturevalue("database")
        monkeypatch.setenv("DATABASE", database.url)
    port = free_port()
    with started(
        broker, tmp_path, HEAD + FORKS, f"ciphermq run app --http 127.0.0.1:{port}"
    ) as worker:
        worker.wait_for("the service is ready")
        place(shop, 1)
        worker.wait_for("the child runs")
        worker.process.kill()
        worker.process.wait()
        socket.create_server(("127.0.0.1", port)).close()
        if kind == "postgres":
            sessions = (
                "SELECT FROM pg_stat_activity WHERE datname = current_database()"
                " AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
            )
            until(lambda: not database.rows(sessions), "the worker's sessions have ended")
        else:
            for name in ("billing.db.relay", "billing.db-wal"):
                with (tmp_path / name).open() as file:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


FORKS_WITH_ENGINE = """
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

url = os.environ["DATABASE"].replace("://", "+{driver}://")
service = ciphermq.Service("billing", database={sessions})
"""


@pytest.mark.parametrize(
    ("driver", "sessions", "handler"),
    [
        ("psycopg", "sessionmaker(create_engine(url))", FORKS),
        (
            "asyncpg",
            "async_sessionmaker(create_async_engine(url))",
            FORKS.replace("def ", "async def "),
        ),
        ("psycopg", "sessionmaker(create_engine(url), twophase=True)", FORKS),
    ],
    ids=["blocking", "async", "two-phase"],
)
def test_a_forked_child_keeps_no_transaction_on_the_applications_connection(
    tmp_path, broker, shop, database, monkeypatch, driver, sessions, handler
):
    monkeypatch.setenv("DATABASE", database.url)
    module = HEAD + FORKS_WITH_ENGINE.format(driver=driver, sessions=sessions) + handler
    writers = (
        "SELECT FROM pg_stat_activity WHERE datname = current_database()"
        " AND backend_xid IS NOT NULL"
    )
    with started(broker, tmp_path, module) as worker:
        worker.wait_for("the service is ready")
        place(shop, 1)
        worker.wait_for("the child runs")
        assert database.rows(writers)
        worker.process.kill()
        until(lambda: not database.rows(writers), "the handler's transaction has ended")


FORKS_BEFORE_ANY_TRANSACTION = """
@service.handler(senders="shop", topic="forks", transaction=False)
def fork(order: dict):
    if os.fork() == 0:
        os.fork()
        print("a descendant runs", flush=True)
        time.sleep(3600)

@service.handler(senders="shop")
def hang(order: dict, db):
    print("the transaction is open", flush=True)
    time.sleep(3600)
"""
FORKS_AT_START = """
@service.on_start
def fork(db):
    if os.fork() == 0:
        print("the child runs", flush=True)
    time.sleep(3600)
"""
ENGINE = FORKS_WITH_ENGINE.format(driver="psycopg", sessions="sessionmaker(create_engine(url))")
OPEN_TRANSACTIONS = (
    "SELECT FROM pg_stat_activity WHERE datname = current_database()"
    " AND state = 'idle in transaction'"
)


def kill_and_await_rollback(worker, database):
    assert database.rows(OPEN_TRANSACTIONS)
    worker.process.kill()
    worker.process.wait()
    until(lambda: not database.rows(OPEN_TRANSACTIONS), "the worker's transaction has ended")


@pytest.mark.long
def test_descendants_keep_no_connection_that_a_handler_first_used_after_their_fork(
    tmp_path, broker, shop, database, monkeypatch
):
    monkeypatch.setenv("DATABASE", database.url)
    with started(broker, tmp_path, HEAD + ENGINE + FORKS_BEFORE_ANY_TRANSACTION) as worker:
        worker.wait_for("the service is ready")
        with shop.transaction() as db:
            shop.send(db, {}, to="billing", topic="forks")
        worker.wait_for("a descendant runs", times=2)
        place(shop, 1)
        worker.wait_for("the transaction is open")
        kill_and_await_rollback(worker, database)


def test_a_child_of_on_start_does_not_keep_the_next_worker_from_starting(
    tmp_path, broker, database, monkeypatch
):
    monkeypatch.setenv("DATABASE", database.url)
    with started(broker, tmp_path, HEAD + ENGINE + FORKS_AT_START) as worker:
        worker.wait_for("the child runs")
        kill_and_await_rollback(worker, database)


CHILD_QUERIES = """
import multiprocessing

def query(db, depth):
    if depth:
        child = multiprocessing.get_context("fork").Process(target=query, args=[db, depth - 1])
        child.start()
        child.join()
    print("answer", db.execute(text("SELECT 1 + 1")).fetchone()[0], flush=True)

@service.handler(senders="shop")
def report(order: dict, db):
    query(db, 2)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "pool", ["text = str", ENGINE + "from sqlalchemy import text"], ids=["url", "engine"]
)
def test_descendants_can_use_the_handlers_connection_while_the_worker_lives(
    tmp_path, broker, shop, database, monkeypatch, pool
):
    monkeypatch.setenv("DATABASE", database.url)
    with started(broker, tmp_path, HEAD + pool + CHILD_QUERIES) as worker:
        worker.wait_for("the service is ready")
        (sent,) = place(shop, 1)
        until(lambda: shop.state(sent).status == "done")
        assert worker.log.count("answer 2") == 3, worker.log


@pytest.mark.parametrize(
    "name", [each for each in STACKS if "sqlite" not in each and "url" not in each]
)
async def test_a_call_finds_the_socket_of_each_kind_of_pool(
    name, broker, shop, database, monkeypatch
):
    found = []
    monkeypatch.setattr(
        BorrowedConnection, "keep_from_orphans", lambda self: found.append(self.descriptor())
    )
    stack = Stack(name)
    service = Service("billing", database="unused.db", identity=broker.identity("billing"))

    @service.handler(senders="shop")
    @stack.handler
    async def handle(payload, db, message):
        pass

    async with AsyncExitStack() as exits:
        where = await stack.database(database, exits)
        await exits.enter_async_context(service.lifespan(database=where))
        await asyncio.to_thread(place, shop, 1)
        await until_async(lambda: found)
    assert found[0] > 0


KEYED = """
def customer(order):
    if order["id"] == 666:
        os._exit(9)
    return order["id"] < 0

@service.handler(senders="shop", transaction=False, key=customer, backoff=lambda failures: 3600)
def call_webhook(order: dict):
    if order["id"] < 0:
        raise ConnectionError("this customer's webhook is down")
"""


@pytest.mark.long
def test_kills_do_not_make_the_jobs_of_a_paused_key_hold_up_the_queue(tmp_path, broker, shop):
    for number in range(-20, 0):  # as candidates, these would be isolated for 200 s
        (sent,) = place(shop, number)
        until(lambda sent=sent: shop.state(sent).status == "sent", "a batch of its own")
    for number in range(5):
        with started(broker, tmp_path, HEAD + KEYED) as worker:
            worker.wait_for("the service is ready")
            (sent,) = place(shop, number)
            until(lambda sent=sent: shop.state(sent).status == "done", "the other customer's job")


@pytest.mark.long
def test_a_payload_that_crashes_the_key_function_becomes_a_dead_letter(tmp_path, broker, shop):
    broker.connect_sync("billing").update_queue("billing", max_tries=2)
    *_, healthy = place(shop, -1, -2, 666, 1)

    def is_done():
        return shop.state(healthy).status == "done"

    for _ in range(10):
        with started(broker, tmp_path, HEAD + KEYED) as worker:
            until(lambda worker=worker: worker.process.poll() or is_done())
        if is_done():
            break
    assert [reason for reason, _ in dead_letters(broker)] == ["consumer-lost"]
