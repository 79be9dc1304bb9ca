"""``ciphermq health``: what containers and scripts ask, without a key."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from ciphermq.cli import quick_health
from ciphermq.cli.main import run
from ciphermq.server.settings.values import DEFAULT_HTTP_PORT, Address
from ciphermq.testing.processes import free_port
from cli.stored import run_json
from support.queues.background import background_broker
from support.queues.broker import Broker
from support.queues.deployment import Deployment, make_deployment

pytestmark = pytest.mark.extended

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


def test_the_usual_check_imports_neither_the_parser_nor_the_settings(
    deployment: Deployment, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running(deployment) as broker:
        monkeypatch.setenv("CIPHERMQ_SERVER__ADDRESS", f"127.0.0.1:{broker.port}")
        command = [sys.executable, "-X", "importtime", "-m", "ciphermq", "health"]
        done = subprocess.run(command, capture_output=True, text=True, check=True)
        assert run(["health"]) == 0
    assert done.stdout == capsys.readouterr().out
    assert not re.search(r"\b(typer|pydantic|asyncio|cryptography)\b", done.stderr)


def test_the_shortcut_succeeds_only_where_the_whole_command_does(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    def verdicts(**variables: str) -> tuple[bool, bool]:
        with monkeypatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(name, value)
            return quick_health.ready_url() is not None, run(["health"]) == 0

    assert f"127.0.0.1:{DEFAULT_HTTP_PORT}" == quick_health._DEFAULT_HTTP_ADDRESS
    assert verdicts() == (False, False)
    with running(deployment) as broker:
        monkeypatch.setenv("CIPHERMQ_SERVER__ADDRESS", f"127.0.0.1:{broker.port}")
        assert verdicts() == (True, True)
        assert verdicts(CIPHERMQ_SERVER__ADDRESS="127.0.0.1:7") == (False, False)
        assert verdicts(CIPHERMQ_HTTP__ADDRESS="") == (False, False)
        assert verdicts(ciphermq_http__address="") == (False, False)
        assert verdicts(CIPHERMQ_HOME=str(deployment.home / "typo")) == (False, False)

        # In the image, `ciphermq dev` ignores the wildcard address.
        assert verdicts(CIPHERMQ_SERVER__ADDRESS="0.0.0.0:7443") == (False, False)
        (deployment.home / "dev.lock").touch()
        assert verdicts(CIPHERMQ_SERVER__ADDRESS="0.0.0.0:7443") == (True, True)

        broker.server._serving = False
        assert verdicts() == (False, False)
