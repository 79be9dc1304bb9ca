"""``ciphermq server`` as a process: ready, drained, and every reason not to start."""

from __future__ import annotations

import gc
import json
import os
import re
import shutil
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciphermq.cli.broker import serve
from ciphermq.cli.main import run
from ciphermq.errors import WaitTimeout
from ciphermq.testing.processes import CommandProcess, free_port
from cli.stored import Writer, damage, refused_start
from support.queues.background import background_broker
from support.queues.deployment import Deployment, make_deployment, now_ms
from support.user.terminal import Terminal

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]

DAY_MS = 86_400_000


class Servers:
    """Server processes that end with the test."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._started: list[CommandProcess] = []

    def start(self, config: Path | None, *words: str, **environment: str) -> CommandProcess:
        """Start a server. Without `config` it must find its configuration in the deployment."""
        name = f"server-{len(self._started)}"
        log = self._directory / f"{name}.out"
        words = ("server", *(("--config", str(config)) if config else ()), *words)
        process = CommandProcess(name, words, log=log, environment=environment)
        self._started.append(process)
        return process

    def end(self) -> None:
        for process in self._started:
            process.kill()


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[Servers]:
    running = Servers(tmp_path)
    yield running
    running.end()


@pytest.fixture
def deployment(tmp_path: Path) -> Deployment:
    return make_deployment(tmp_path, ["alice", "bob"], port=free_port())


def set_value(deployment: Deployment, key: str, value: str) -> None:
    lines = deployment.config.read_text().splitlines()
    lines = [f"{key} = {value}" if line.startswith(f"{key} =") else line for line in lines]
    deployment.config.write_text("\n".join(lines) + "\n")


# --- ready and drained ----------------------------------------------------------------------------


@pytest.mark.long
def test_the_server_says_when_it_is_ready_and_ends_on_sigterm(
    deployment: Deployment, servers: Servers
) -> None:
    server = servers.start(None, CIPHERMQ_HOME=str(deployment.home))
    found = server.wait_for(r"ciphermq ready on 127\.0\.0\.1:(\d+)\n")
    socket.create_connection(("127.0.0.1", int(found[1]))).close()
    assert server.stop() == 0
    lines = (deployment.server_dir / "logs" / "info.log").read_text().splitlines()
    messages = [json.loads(line)["message"] for line in lines]
    assert messages[-1] == "stopped"
    assert "ready" in messages
    assert (deployment.server_dir / "data" / "journal").is_dir()


def test_the_server_reports_its_port_as_json_and_ends_on_ctrl_c(
    deployment: Deployment, servers: Servers
) -> None:
    address = {"CIPHERMQ_SERVER__ADDRESS": "127.0.0.1:0", "CIPHERMQ_LOGGING__CONSOLE": "false"}
    server = servers.start(deployment.config, "--json", **address)
    ready = json.loads(server.wait_for(r'\{.*"ready".*\}')[0])
    assert ready["ready"] is True
    assert ready["pid"] == server.pid
    assert ready["address"] == f"127.0.0.1:{ready['port']}"
    os.kill(server.pid, signal.SIGINT)
    assert server.wait() == 0


def test_the_server_exits_cleanly_when_its_terminal_is_closed(
    deployment: Deployment, tmp_path: Path
) -> None:
    with Terminal("server", "--config", deployment.config, cwd=tmp_path) as terminal:
        terminal.expect("ciphermq ready")
        terminal.close()
        assert terminal.wait() == 0
    lines = (deployment.server_dir / "logs" / "info.log").read_text().splitlines()
    assert json.loads(lines[-1])["message"] == "stopped"


@pytest.mark.needs("zmq")
def test_the_server_reports_its_zeromq_address(deployment: Deployment, servers: Servers) -> None:
    zmq = {"CIPHERMQ_SERVER__ZMQ_ADDRESS": "127.0.0.1:0", "CIPHERMQ_LOGGING__CONSOLE": "false"}
    server = servers.start(deployment.config, **zmq)
    server.wait_for(r"ciphermq ready on 127\.0\.0\.1:\d+ and zmq\+tls://127\.0\.0\.1:[1-9]\d*\n")
    assert server.stop() == 0
    server = servers.start(deployment.config, "--json", **zmq)
    ready = json.loads(server.wait_for(r'\{.*"ready".*\}')[0])
    assert re.fullmatch(r"zmq\+tls://127\.0\.0\.1:[1-9]\d*", ready["zmq_address"])
    assert server.stop() == 0


def test_the_server_waits_for_unacked_messages_unless_signalled_twice(
    deployment: Deployment, servers: Servers, tmp_path: Path
) -> None:
    server = servers.start(deployment.config, CIPHERMQ_SERVER__DRAIN_SECONDS="60")
    server.wait_for("ciphermq ready")
    bob, alice = deployment.identity("bob"), deployment.identity("alice")
    assert run(["keys", "renew", "--identity", str(bob)]) == 0
    (tmp_path / "in").write_text("line\n")
    assert run(["send", "bob", str(tmp_path / "in"), "--identity", str(alice)]) == 0
    log = tmp_path / "receiver.out"
    command = "echo working; while kill -0 $PPID; do sleep 0.2; done"
    words = ["receive", "--identity", str(bob), "--exec", command]
    receiver = CommandProcess("receiver", words, log=log, environment={})
    try:
        receiver.wait_for("working")
        os.kill(server.pid, signal.SIGTERM)
        with pytest.raises(WaitTimeout):
            server.wait(0.5)
        os.kill(server.pid, signal.SIGTERM)
        assert server.wait() == 1
        assert "at once" in server.output
    finally:
        receiver.kill()


def test_simultaneous_signals_are_one_request(deployment: Deployment, servers: Servers) -> None:
    server = servers.start(deployment.config)
    server.wait_for("ciphermq ready")
    for number in (signal.SIGTERM, signal.SIGINT):
        os.kill(server.pid, number)
    assert server.wait() == 0
    assert "at once" not in server.output


# --- reasons not to start -------------------------------------------------------------------------


def test_an_unusable_data_directory_stops_the_start(
    deployment: Deployment, capsys: Capture
) -> None:
    # Not even root can create a directory in /sys, as on a container's read-only mount.
    status, said = refused_start(capsys, deployment.config, CIPHERMQ_STORAGE__DIRECTORY="/sys/data")
    assert status == 2
    assert "storage.directory = /sys/data" in said


def test_a_port_in_use_stops_the_start(deployment: Deployment, servers: Servers) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        where = f"127.0.0.1:{taken.getsockname()[1]}"
        server = servers.start(deployment.config, CIPHERMQ_SERVER__ADDRESS=where)
        assert server.wait() == 2
    assert "ready" not in server.output
    said = server.output.splitlines()[-1]
    assert said.startswith("ciphermq: ")
    assert where in said


def test_a_second_broker_on_one_directory_is_refused(
    deployment: Deployment, capsys: Capture
) -> None:
    with background_broker(deployment):
        status, said = refused_start(capsys, deployment.config)
    assert status == 6
    assert str(deployment.server_dir / "data" / "journal") in said


def test_a_damaged_journal_stops_the_start_and_names_the_repair(
    deployment: Deployment, capsys: Capture
) -> None:
    journal = deployment.server_dir / "data" / "journal"
    writer = Writer(journal)
    writer.write(40)
    writer.journal.close()
    segment = damage(journal, at=4096)
    status, said = refused_start(capsys, deployment.config)
    assert status == 6
    assert str(segment) in said
    assert "4096" in said
    assert "ciphermq journal repair" in said


@pytest.mark.parametrize(
    ("key", "value", "why"),
    [
        ("address", '"nonsense:port"', "line {line}: server.address"),
        ("directory", "5", "line"),
        ("level", '"loud"', "logging.level"),
        ("cert_path", '"missing.crt"', "line {line}: tls.cert_path"),
        ("key_path", '"ca.crt"', "ca.crt"),
        ("crl_path", '"server.crt"', "server.crt"),
        ("at_rest_key_path", '"missing.key"', "storage.at_rest_key_path"),
    ],
)
def test_a_bad_configuration_stops_the_start_with_its_cause(
    deployment: Deployment, capsys: Capture, key: str, value: str, why: str
) -> None:
    set_value(deployment, key, value)
    status, said = refused_start(capsys, deployment.config)
    assert status in (2, 5, 6)
    lines = enumerate(deployment.config.read_text().splitlines(), 1)
    assert why.format(line=next(at for at, text in lines if text == f"{key} = {value}")) in said


def test_a_missing_configuration_points_to_init(tmp_path: Path, capsys: Capture) -> None:
    status, said = refused_start(capsys, tmp_path / "config.toml")
    assert status == 2
    assert "ciphermq init" in said


def test_the_cas_key_in_the_servers_directory_stops_the_start(
    deployment: Deployment, capsys: Capture
) -> None:
    shutil.copytree(deployment.ca_dir, deployment.server_dir / "backup" / "ca")
    status, said = refused_start(capsys, deployment.config)
    assert status == 2
    assert str(deployment.server_dir / "backup" / "ca" / "ca.key") in said


@pytest.mark.parametrize(
    ("made", "status", "why"),
    [(10, 5, "clock"), (-400, 5, "expired")],
)
def test_a_wrong_clock_or_expired_certificates_stop_the_start(
    tmp_path: Path, capsys: Capture, made: int, status: int, why: str
) -> None:
    """The deployment was made so many days from now, by this machine's clock."""
    deployment = make_deployment(tmp_path, at_ms=now_ms() + made * DAY_MS)
    found, said = refused_start(capsys, deployment.config)
    assert found == status
    assert why in said


def test_a_deployment_left_alone_starts_until_its_certificates_expire(
    tmp_path: Path, servers: Servers
) -> None:
    deployment = make_deployment(tmp_path, at_ms=now_ms() - 360 * DAY_MS)
    servers.start(deployment.config).wait_for("ready")


def test_a_catalog_of_another_at_rest_key_stops_the_start(
    deployment: Deployment, capsys: Capture
) -> None:
    with background_broker(deployment):
        pass
    (deployment.server_dir / "at-rest.key").write_text("00" * 32)
    status, said = refused_start(capsys, deployment.config)
    assert status == 6
    assert "at-rest key" in said


@pytest.mark.long
def test_the_garbage_collector_skips_the_objects_of_the_start() -> None:
    before = gc.get_threshold()
    made = [[] for _ in range(2_000)]
    try:
        serve._tune_gc()
        assert not any(each is made for each in gc.get_objects())
        assert len(gc.get_objects(generation=2)) < 1_000
        assert gc.get_threshold()[0] > before[0]
    finally:
        gc.set_threshold(*before)
