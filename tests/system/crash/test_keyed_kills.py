"""Two keyed workers share an Inbox in PostgreSQL, while they and the broker get SIGKILL."""

from __future__ import annotations

import os
import time
from pathlib import Path

import psycopg
import pytest

from ciphermq import PostgresInbox, sync
from ciphermq.testing.processes import CommandProcess, TemporaryDeployment, free_port
from support.sql.databases import Database
from support.suite.soak import sized
from support.waiting import TIMEOUT
from system.helpers import keyed_worker

pytestmark = [pytest.mark.extended, pytest.mark.slow, pytest.mark.timeout(580)]

MESSAGES = sized(600, soak=10_000)
VICTIMS = sized(["worker", "broker", "worker"], soak=["worker", "broker"] * 5)
BATCH = 20


def test_each_keys_effects_happen_once_and_in_order(database: Database, tmp_path: Path) -> None:
    def start(kind: str) -> CommandProcess:
        path = os.pathsep.join([str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH", "")])
        words = kind, stage.url, database.url
        module = keyed_worker.__name__
        return stage.start(
            kind, *words, identity="bob", settings={"PYTHONPATH": path}, module=module
        )

    def effects(least: int) -> list[tuple[int, str]]:
        deadline = time.monotonic() + TIMEOUT
        while db.execute("SELECT count(*) FROM effects").fetchall()[0][0] < least:
            alive = all(each.running for each in workers.values())
            assert alive, [each.output for each in workers.values()]
            assert time.monotonic() < deadline, [each.output for each in workers.values()]
            time.sleep(0.02)
        return db.execute("SELECT number, worker FROM effects ORDER BY place").fetchall()

    with (
        TemporaryDeployment(tmp_path / "stage", ["alice", "bob"], port=free_port()) as stage,
        psycopg.connect(database.url, autocommit=True) as db,
    ):
        db.execute(PostgresInbox.schema_sql())
        db.execute(keyed_worker.TABLE)
        broker = stage.broker()
        stage.register("bob")
        workers = {kind: start(kind) for kind in ("async", "blocking")}
        share, killed = MESSAGES // len(VICTIMS), None
        # Each kill has its own share of the messages, so that the workers can't finish early.
        for first, victim in zip(range(0, MESSAGES, share), VICTIMS, strict=True):
            with sync.connect(stage.url, identity=stage.deployment.identity("alice")) as alice:
                for at in range(first, first + share, BATCH):
                    alice.sender("bob").send_many(list(map(str, range(at, at + BATCH))))
            _, active = effects(first + share // 2)[-1]
            if killed is not None:  # only now, so that the standby has taken over
                workers[killed], killed = start(killed), None
            if victim == "broker":
                broker.kill()
                broker = stage.broker()
            else:
                workers.pop(killed := active).kill()
        effects(MESSAGES)
        stage.wait_until_empty("bob")
        done = effects(MESSAGES)

    assert {worker for _, worker in done} == {"async", "blocking"}
    for key in range(keyed_worker.KEYS):
        its = [number for number, _ in done if number % keyed_worker.KEYS == key]
        assert its == list(range(key, MESSAGES, keyed_worker.KEYS))
