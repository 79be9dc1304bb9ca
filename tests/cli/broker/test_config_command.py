"""``ciphermq config``: what a server would make of a configuration."""

from __future__ import annotations

import json
import socket
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from ciphermq.cli.main import run
from cli.live import copied_deployment
from support.queues.deployment import Deployment

pytestmark = pytest.mark.extended


@pytest.fixture
def deployment(tmp_path_factory: pytest.TempPathFactory, tmp_path: Path) -> Deployment:
    return copied_deployment(tmp_path_factory, tmp_path)


def test_a_valid_configuration_passes_the_check(
    deployment: Deployment, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["config", "check", "--home", str(deployment.home)]) == 0
    said = capsys.readouterr().out
    assert said.startswith(str(deployment.config))
    assert "127.0.0.1:" in said
    assert "sqlite" in said
    assert "1.x" not in said
    assert not (deployment.server_dir / "data" / "catalog.db").exists()


@pytest.mark.needs("cluster")
def test_a_clusters_configuration_is_checked_without_a_connection(
    deployment: Deployment, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        engine = {"KIND": "rabbitmq", "ADDRESSES": f"127.0.0.1:{port}", "PASSWORD": "x"}
        database = {"HOST": "127.0.0.1", "PORT": port, "USER": "u", "PASSWORD": "x", "DBNAME": "d"}
        for section, values in (("ENGINE", engine), ("DATABASE", database)):
            for key, value in values.items():
                monkeypatch.setenv(f"CIPHERMQ_{section}__{key}", str(value))
        assert run(["config", "check", "--home", str(deployment.home)]) == 0
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()
    good, caveat = capsys.readouterr().out.partition("\nProtections:")[0].splitlines()
    assert "RabbitMQ" in good
    assert "PostgreSQL" in caveat


@pytest.mark.needs("zmq")
def test_a_zeromq_listener_is_named(
    deployment: Deployment, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CIPHERMQ_SERVER__ADDRESS", "127.0.0.1:7443")
    monkeypatch.setenv("CIPHERMQ_SERVER__ZMQ_ADDRESS", "[::1]:7444")
    words = ["config", "check", "--home", str(deployment.home)]
    assert run(words) == 0
    said = capsys.readouterr().out
    assert "127.0.0.1:7443" in said
    assert "zmq+tls://[::1]:7444" in said
    assert run([*words, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["zmq_address"] == "zmq+tls://[::1]:7444"


def test_the_output_of_config_show_is_a_valid_configuration(
    deployment: Deployment, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["config", "show", "--config", str(deployment.config)]) == 0
    deployment.config.write_text(capsys.readouterr().out)
    assert run(["config", "check", "--config", str(deployment.config)]) == 0


def test_an_encrypted_key_needs_its_password_file(
    deployment: Deployment, capsys: pytest.CaptureFixture[str]
) -> None:
    path = deployment.server_dir / "server.key"
    key = load_pem_private_key(path.read_bytes(), None)
    encrypted = BestAvailableEncryption(b"geheim")
    path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encrypted))
    words = ["config", "check", "--config", str(deployment.config)]
    assert run(words) == 2
    assert "tls.key_password_path" in capsys.readouterr().err
    (deployment.server_dir / "password").write_text("geheim\n")
    text = deployment.config.read_text()
    named = text.replace('# key_password_path = ""', 'key_password_path = "password"')
    assert named != text
    deployment.config.write_text(named)
    assert run(words) == 0
