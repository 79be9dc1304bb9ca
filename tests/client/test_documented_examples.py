"""The programs in the documentation run, and do what is said of them."""

from __future__ import annotations

import ast
import asyncio
import os
import re
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import ciphermq
from ciphermq.client.v1_peers import V1Peers
from support.background import background_broker
from support.deployment import Deployment
from support.pages import DOCS, blocks, section
from support.postgres import PASSWORD, USER, Postgres, required_binaries

PAGE = DOCS / "guides/python.md"


def rows(database: Path, query: str) -> list[tuple[object, ...]]:
    """What is in a database that another process writes to; nothing while it isn't there."""
    if not database.exists():
        return []
    connection = sqlite3.connect(database)
    try:
        return connection.execute(query).fetchall()
    except sqlite3.OperationalError:
        return []
    finally:
        connection.close()


def test_exactly_once_from_data_to_data(deployment: Deployment, tmp_path: Path) -> None:
    deployment.add("shop")
    deployment.add("billing")
    (selling,), (billing,) = blocks(PAGE, "python", "Outbox"), blocks(PAGE, "python", "Inbox")
    (tmp_path / "billing.py").write_text(billing)
    (tmp_path / "selling.py").write_text(selling)
    with background_broker(deployment) as broker:
        environment = {
            **os.environ,
            "CIPHERMQ_HOME": str(deployment.home),
            "CIPHERMQ_URL": broker.url,
        }
        receiver = subprocess.Popen(
            [sys.executable, "billing.py"], cwd=tmp_path, env=environment, stderr=subprocess.PIPE
        )
        try:
            deadline = time.monotonic() + 30
            while broker.queue("billing") == (-1, -1):
                assert time.monotonic() < deadline
                assert receiver.poll() is None, receiver.stderr and receiver.stderr.read()
                time.sleep(0.02)
            subprocess.run(
                [sys.executable, "selling.py"], cwd=tmp_path, env=environment, check=True
            )
            query = "SELECT what FROM bills ORDER BY message"
            while len(found := rows(tmp_path / "billing.db", query)) < 3:
                assert time.monotonic() < deadline
                time.sleep(0.02)
        finally:
            receiver.send_signal(signal.SIGINT)
            receiver.communicate(timeout=20)
    assert found == [("tea",), ("milk",), ("sugar",)]
    assert rows(tmp_path / "shop.db", "SELECT what FROM orders") == found


def test_workers_outlive_their_database_and_a_restart(
    deployment: Deployment, tmp_path: Path
) -> None:
    deployment.add("shop")
    deployment.add("billing")
    (workers,) = blocks(PAGE, "python", "Several workers")
    (tmp_path / "workers.py").write_text(workers)
    with Postgres(required_binaries()) as postgres, background_broker(deployment) as broker:
        environment = {
            **os.environ,
            "CIPHERMQ_HOME": str(deployment.home),
            "CIPHERMQ_URL": broker.url,
            "PGHOST": "127.0.0.1",
            "PGPORT": str(postgres.port),
            "PGUSER": USER,
            "PGPASSWORD": PASSWORD,
            "PGDATABASE": "postgres",
        }

        def bills() -> list[str]:
            found = asyncio.run(postgres.rows("SELECT what FROM bills", "postgres"))
            return [what for (what,) in found]

        def wait_for(reached: Callable[[], bool]) -> None:
            deadline = time.monotonic() + 60
            while not reached():
                assert time.monotonic() < deadline
                time.sleep(0.05)

        def start() -> subprocess.Popen[bytes]:
            return subprocess.Popen([sys.executable, "workers.py"], cwd=tmp_path, env=environment)

        sent = [str(number) for number in range(2000)]
        worker = start()
        try:
            wait_for(lambda: broker.queue("billing") != (-1, -1))
            with ciphermq.sync.connect(broker.url, identity=deployment.load("shop")) as shop:
                shop.sender("billing").send_many(sent)
            wait_for(lambda: len(bills()) > 50)
            postgres.kill()
            time.sleep(1)
            postgres.start()
            worker.send_signal(signal.SIGTERM)
            assert worker.wait(30) == 0
            worker = start()
            wait_for(lambda: broker.queue("billing") == (0, 0))
            worker.send_signal(signal.SIGTERM)
            assert worker.wait(30) == 0
        finally:
            worker.kill()
            worker.wait()
        assert sorted(bills()) == sorted(sent)
        assert broker.queue("dead.billing") in {(-1, -1), (0, 0)}


def test_examples_are_python() -> None:
    for program in re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.M | re.S):
        compile(program, str(PAGE), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def test_every_method_in_the_reference_is_there() -> None:
    """Words in the first column of the tables of methods."""
    tables = [
        PAGE.read_text(),
        section(DOCS / "guides/tokens.md", "Encrypt from a Python program"),
        section(DOCS / "guides/ciphermq-1.x.md", "Exchange messages with 1.x clients"),
    ]
    known = set()
    for thing in (
        ciphermq.Client,
        ciphermq.Sender,
        ciphermq.Receiver,
        ciphermq.Message,
        ciphermq.Batch,
        ciphermq.Inbox,
        ciphermq.Outbox,
        ciphermq.Guarded,
        ciphermq.hsm,
        V1Peers,
    ):
        known |= set(dir(thing))
    for table in tables:
        cells = re.findall(r"^\| (`[^|]+) \|", table, re.M)
        named = {name for cell in cells for name in re.findall(r"(\w+)\(", cell)}
        assert named
        assert named - known - {"drained"} == set()
