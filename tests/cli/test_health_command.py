"""``ciphermq health``: what containers and scripts ask, without a key."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.server.settings.values import Address
from ciphermq.testing.processes import free_port
from cli.stored import run_json
from support.queues.background import background_broker
from support.queues.broker import Broker
from support.queues.deployment import Deployment, make_deployment

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def deployment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Deployment:
    made = make_deployment(tmp_path, port=free_port())
    monkeypatch.setenv("CIPHERMQ_HOME", str(made.home))
    monkeypatch.setenv("CIPHERMQ_HTTP__ADDRESS", f"127.0.0.1:{free_port()}")
    return made


def running(deployment: Deployment):  # type: ignore[no-untyped-def]
    """The broker of the deployment, at the addresses that its configuration names."""
    settings = Broker(deployment, sections={"http": {}}).settings
    return background_broker(deployment, http={"address": settings.http.address})


def test_a_broker_is_asked_where_its_configuration_says(
    deployment: Deployment, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    status, said = run_json(capsys, "health")
    assert (status, said["error"]) == (4, "connect-failed")
    with running(deployment) as broker:
        monkeypatch.setenv(
            "CIPHERMQ_SERVER__ADDRESS", str(Address(*broker.settings.server.address))
        )
        where = f"http://{broker.settings.http.address}"
        assert run_json(capsys, "health") == (0, {"url": where, "live": True, "ready": True})
        assert run(["health", "--live"]) == 0
        assert capsys.readouterr().out.startswith(where)
        broker.server._serving = False
        status, said = run_json(capsys, "health", "--url", where)
        assert status == 3
        assert "starting" in said["message"]
        assert run(["health", "--live"]) == 0


def test_another_broker_at_that_port_is_not_taken_for_it(
    deployment: Deployment, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running(deployment) as broker:
        monkeypatch.setenv("CIPHERMQ_SERVER__ADDRESS", "127.0.0.1:7")
        status, said = run_json(capsys, "health")
        assert status == 4
        assert f"127.0.0.1:{broker.port}" in said["message"]
        assert "http.address" in said["message"]


def test_a_malformed_silent_or_missing_address_is_reported(
    deployment: Deployment, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    for typed in (
        "localhost:9419",
        "http://127.0.0.1:94l9",
        "http://127.0.0.1:99999",
        "http://[::1",
    ):
        assert run_json(capsys, "health", "--url", typed)[0] == 2
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        status, said = run_json(capsys, "health", "--url", url, "--timeout", "0.1")
    assert (status, said["error"]) == (4, "connect-failed")
    monkeypatch.setenv("CIPHERMQ_HTTP__ADDRESS", "")
    status, said = run_json(capsys, "health")
    assert status == 2
    assert "http.address" in said["message"]
