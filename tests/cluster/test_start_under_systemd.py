"""Under systemd, a broker waits for a late PostgreSQL or RabbitMQ, but not for a wrong setting."""

from __future__ import annotations

import asyncio
import os

import pytest

import ciphermq
from ciphermq.testing.processes import CommandProcess, free_port
from support.queues.deployment import make_deployment
from support.sql.postgres import PASSWORD, USER, database_link
from support.user.systemd import notification_socket
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


@pytest.fixture
def notifications():
    with notification_socket(TIMEOUT) as listener:
        yield listener


@pytest.fixture
def deployment(tmp_path):
    return make_deployment(tmp_path / "d", ["alice"], port=free_port())


@pytest.fixture
def start(tmp_path, deployment, database, vhost, notifications, monkeypatch):
    monkeypatch.delenv("SYSTEMD_EXEC_PID", raising=False)
    settings = {
        "NOTIFY_SOCKET": notifications.getsockname(),
        "CIPHERMQ_ENGINE__KIND": "rabbitmq",
        "CIPHERMQ_ENGINE__VHOST": vhost.name,
        "CIPHERMQ_ENGINE__USER": vhost.node.user,
        "CIPHERMQ_ENGINE__PASSWORD": vhost.node.password,
        "CIPHERMQ_DATABASE__HOST": "127.0.0.1",
        "CIPHERMQ_DATABASE__USER": USER,
        "CIPHERMQ_DATABASE__PASSWORD": PASSWORD,
        "CIPHERMQ_DATABASE__DBNAME": database.dbname,
    }
    processes = []

    def start(postgres=database.port, rabbitmq=vhost.node.port, **variables):
        variables["CIPHERMQ_DATABASE__PORT"] = str(postgres)
        variables["CIPHERMQ_ENGINE__ADDRESSES"] = f"127.0.0.1:{rabbitmq}"
        words = ["server", "--config", str(deployment.config)]
        log = tmp_path / "log"
        processes.append(CommandProcess("broker", words, log=log, environment=settings | variables))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()


def assert_no_start_was_reported(notifications):
    notifications.setblocking(False)
    with pytest.raises(BlockingIOError):
        notifications.recv(4096)


async def test_a_broker_counts_as_started_and_serves_once_both_stores_are_up(
    start, notifications, deployment, database, vhost
):
    async def next_report():
        return (await asyncio.to_thread(notifications.recv, 4096)).decode()

    async with database_link(database.port) as postgres, database_link(vhost.node.port) as rabbitmq:
        # A broker that has run before needs PostgreSQL earlier, to check that no data is missing.
        for _ in ("first start", "later start"):
            postgres.switch(None)
            rabbitmq.switch(None)
            broker = start(postgres.port, rabbitmq.port)
            report = await next_report()
            assert report.startswith("READY=1\n")
            assert "PostgreSQL" in report

            postgres.switch(database.port)
            while "PostgreSQL" in report:
                report = await next_report()
            assert "RabbitMQ" in report

            rabbitmq.switch(vhost.node.port)
            while "RabbitMQ" in report:
                report = await next_report()
            assert report == "READY=1\nSTATUS="
            async with ciphermq.connect(identity=deployment.identity("alice")) as client:
                await client.register_key()
            assert await asyncio.to_thread(broker.stop) == 0


@pytest.mark.parametrize("store", ["postgres", "rabbitmq"])
def test_a_waiting_broker_logs_the_reason_and_stops_cleanly(start, notifications, store):
    closed_port = free_port()
    broker = start(**{store: closed_port})
    assert notifications.recv(4096).startswith(b"READY=1\n")
    assert broker.stop() == 0
    assert str(closed_port) in broker.output


@pytest.mark.parametrize(
    ("setting", "value", "status"),
    [
        ("DATABASE__PASSWORD", "wrong", 6),
        ("DATABASE__DBNAME", "wrong", 6),
        ("DATABASE__TLS", "verify", 6),
        ("ENGINE__PASSWORD", "wrong", 1),
        ("ENGINE__VHOST", "wrong", 1),
    ],
)
def test_a_wrong_setting_fails_the_start(start, notifications, setting, value, status):
    broker = start(**{f"CIPHERMQ_{setting}": value})
    assert broker.wait(TIMEOUT) == status, broker.output
    assert_no_start_was_reported(notifications)


@pytest.mark.parametrize(("store", "status"), [("postgres", 6), ("rabbitmq", 1)])
@pytest.mark.parametrize("parent", ["a shell", "another unit"])
def test_a_broker_that_systemd_has_not_started_exits(start, notifications, store, status, parent):
    in_shell = {"NOTIFY_SOCKET": ""}
    in_unit = {"SYSTEMD_EXEC_PID": str(os.getpid())}
    broker = start(**{store: free_port()}, **(in_shell if parent == "a shell" else in_unit))
    assert broker.wait(TIMEOUT) == status, broker.output
    assert_no_start_was_reported(notifications)
