"""What the broker, a service and the renewal do when systemd has started them."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import socket
import sys
import uuid
from pathlib import Path

import httpx
import pytest

from ciphermq.cli.main import run
from ciphermq.cli.messages.run import HTTP_VARIABLE
from ciphermq.client.renewal import renewal_agent
from ciphermq.testing.processes import CommandProcess, free_port
from support.queues.deployment import make_deployment
from support.security.self_renewal import enrolled_deployment
from support.waiting import TIMEOUT, until_async

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has systemd"),
]


BILLING = """
import ciphermq

service = ciphermq.Service("billing", database="billing.db")

@service.handler(senders=["billing"], transaction=False, timeout=900)
def mail_all_customers(job: str):
    pass
"""


@pytest.fixture
def notifications():
    """The socket on which systemd would listen."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(f"\0{uuid.uuid4()}")
        listener.settimeout(TIMEOUT)
        yield listener


@pytest.fixture
def start(tmp_path, notifications, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SYSTEMD_EXEC_PID", raising=False)
    processes = []

    def start(*words, module="ciphermq", **variables):
        variables.setdefault("NOTIFY_SOCKET", "@" + notifications.getsockname()[1:].decode())
        log = tmp_path / "log"
        processes.append(
            CommandProcess("unit", words, log=log, environment=variables, module=module)
        )
        return processes[-1]

    yield start
    for process in processes:
        process.kill()


@pytest.fixture
def home(tmp_path):
    return str(make_deployment(tmp_path / "d", ["billing"], port=free_port()).home)


@pytest.mark.parametrize(
    "command",
    [
        "ciphermq run billing",
        "ciphermq run billing --database postgresql://billing@127.0.0.1:{closed_port}/billing",
        pytest.param(
            "django ciphermq_run billing --settings settings", marks=pytest.mark.needs("django")
        ),
    ],
)
def test_a_service_starts_without_broker_or_database_and_asks_for_time_to_stop(
    home, start, notifications, command
):
    Path("billing.py").write_text(BILLING)
    Path("settings.py").write_text('INSTALLED_APPS = ["ciphermq.django"]')
    module, *words = command.format(closed_port=free_port()).split()
    address = f"127.0.0.1:{free_port()}"
    service = start(*words, module=module, CIPHERMQ_HOME=home, **{HTTP_VARIABLE: address})
    assert notifications.recv(100) == b"READY=1"
    metrics = httpx.get(f"http://{address}/metrics", timeout=TIMEOUT, trust_env=False)
    assert "ciphermq_service_ready 0" in metrics.text

    os.kill(service.pid, signal.SIGTERM)
    assert int(re.search(rb"EXTEND_TIMEOUT_USEC=(\d+)", notifications.recv(100))[1]) > 900e6
    assert service.wait(TIMEOUT) == 0


@pytest.mark.parametrize(
    ("code", "address"),
    [("import a_new_dependency", ""), ("service.on_start(lambda db: 1 / 0)", ""), ("", "no-port")],
)
def test_a_service_that_fails_at_its_start_never_counts_as_started(
    home, start, notifications, code, address
):
    Path("billing.py").write_text(BILLING + code)
    service = start("run", "billing", CIPHERMQ_HOME=home, **{HTTP_VARIABLE: address})
    assert service.wait(TIMEOUT) == (2 if address else 1), service.output
    notifications.setblocking(False)
    with pytest.raises(BlockingIOError):
        notifications.recv(100)


@pytest.mark.parametrize(
    ("variables", "status"), [({}, 1), ({"NOTIFY_SOCKET": ""}, 2), ({"SYSTEMD_EXEC_PID": "1"}, 2)]
)
def test_only_a_units_taken_metrics_port_gives_a_status_that_systemd_retries(
    home, start, variables, status
):
    Path("billing.py").write_text(BILLING)
    with socket.create_server(("127.0.0.1", 0)) as other_program:
        address = f"127.0.0.1:{other_program.getsockname()[1]}"
        service = start("run", "billing", "--http", address, CIPHERMQ_HOME=home, **variables)
        assert service.wait(TIMEOUT) == status, service.output
    assert address in service.output


@pytest.mark.parametrize(
    ("command", "source"),
    [
        ("ciphermq run billing", HTTP_VARIABLE),
        ("ciphermq run billing --http localhost", "--http"),
        pytest.param(
            "django ciphermq_run billing --settings settings",
            HTTP_VARIABLE,
            marks=pytest.mark.needs("django"),
        ),
    ],
)
def test_the_error_for_a_malformed_metrics_address_names_its_source(home, start, command, source):
    Path("billing.py").write_text(BILLING)
    Path("settings.py").write_text('INSTALLED_APPS = ["ciphermq.django"]')
    module, *words = command.split()
    service = start(*words, module=module, CIPHERMQ_HOME=home, **{HTTP_VARIABLE: "9464"})
    assert service.wait(TIMEOUT) != 0
    assert source in service.output


def test_a_services_address_does_not_disturb_the_broker(home, monkeypatch, capsys):
    monkeypatch.setenv(HTTP_VARIABLE, "127.0.0.1:9464")
    monkeypatch.setenv("CIPHERMQ_HTTP__ADDRESS", "127.0.0.1:7481")
    assert run(["config", "check", "--strict", "--home", home]) == 0
    assert run(["config", "show", "--home", home]) == 0
    assert 'address = "127.0.0.1:7481"' in capsys.readouterr().out


async def test_only_the_timers_renewal_waits_for_a_late_broker(
    tmp_path, start, notifications, monkeypatch
):
    made = enrolled_deployment(tmp_path / "d", ["billing"], days_ago=10)
    address = f"127.0.0.1:{free_port()}"
    words = ["ca", "renew", "--home", str(made.home), "--url", f"cmq://{address}"]
    monkeypatch.setenv("SYSTEMD_EXEC_PID", str(os.getppid()))  # as in a desktop's terminal
    assert await asyncio.to_thread(run, words) == 1

    backoff = renewal_agent.Backoff()
    monkeypatch.setattr(renewal_agent, "Backoff", lambda: backoff)
    monkeypatch.setenv("SYSTEMD_EXEC_PID", str(os.getpid()))
    renewal = asyncio.create_task(asyncio.to_thread(run, words))
    await until_async(lambda: backoff.attempts)
    broker = start("server", "--config", str(made.config), CIPHERMQ_SERVER__ADDRESS=address)
    assert notifications.recv(100) == b"READY=1"
    assert "ciphermq ready on" in broker.output
    assert await renewal == 0
