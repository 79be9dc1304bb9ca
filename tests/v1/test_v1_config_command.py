"""``ciphermq config`` with a server's configuration of CipherMQ 1.x."""

from __future__ import annotations

import base64
import json
import tomllib
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from v1.helpers.v1_certificates import make_certificates

AES_KEY = base64.b64encode(bytes(range(32))).decode()


@pytest.fixture
def one_x(tmp_path: Path) -> Path:
    make_certificates(tmp_path / "certs")
    config = tmp_path / "config.toml"
    config.write_text(f"""
[server]
address = "127.0.0.1:5672"
connection_type = "tls"
[tls]
cert_path = "certs/server.crt"
key_path = "certs/server.key"
ca_cert_path = "certs/ca.crt"
[database]
password = "hunter2"
[encryption]
aes_key = "{AES_KEY}"
""")
    return config


def test_a_1x_configuration_passes_the_check(
    one_x: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["config", "check", "--config", str(one_x)]) == 0
    said = capsys.readouterr().out
    assert "127.0.0.1:5672" in said
    assert "postgresql" in said
    assert "1.x" in said
    assert run(["config", "check", "--config", str(one_x), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    protections = found.pop("protections")
    assert protections["access_rules"]
    assert not any(protections[name] for name in ("revocation", "signed_only"))
    assert found == {
        "good": True,
        "config": str(one_x),
        "address": "127.0.0.1:5672",
        "zmq_address": None,
        "one_x": True,
    }


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("5672", "99999", "line 3: server.address"),
        ("certs/ca.crt", "certs/missing.crt", "line 8: tls.ca_cert_path"),
        ("certs/server.key", "certs/ca.key", "certs/ca.key"),
        (AES_KEY, "c2hvcnQ=", "encryption.aes_key"),
        ("password = ", "pasword = ", "'password'"),
    ],
)
def test_an_invalid_value_is_named(
    one_x: Path, old: str, new: str, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    one_x.write_text(one_x.read_text().replace(old, new))
    assert run(["config", "check", "--config", str(one_x)]) != 0
    found = capsys.readouterr().err
    assert said in found
    assert "hunter2" not in found


@pytest.mark.parametrize(
    ("address", "environment", "is_good"),
    [
        ("localhost:5672", {}, True),
        ("[::1]:5672", {}, True),
        ("0.0.0.0:5672", {}, False),
        ("[::]:5672", {}, False),
        ("127.example.com:5672", {}, False),
        ("127.0.0.1:5672", {"SERVER__ADDRESS": "0.0.0.0:5672"}, False),
        ("127.0.0.1:5672", {"SERVER__ZMQ_ADDRESS": "0.0.0.0:5673"}, False),
        ("127.0.0.1:5672", {"TLS__ALLOW_AUTHORITY_KEY": "false"}, False),
        ("0.0.0.0:5672", {"TLS__ALLOW_AUTHORITY_KEY": "true"}, True),
    ],
)
def test_a_server_on_the_network_refuses_the_key_of_the_ca(
    one_x: Path,
    address: str,
    environment: dict[str, str],
    is_good: bool,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """``config check`` loads the certificates as the server does, but listens nowhere."""
    one_x.write_text(one_x.read_text().replace("127.0.0.1:5672", address))
    for name, value in environment.items():
        monkeypatch.setenv(f"CIPHERMQ_{name}", value)
    check = ["config", "check", "--config", str(one_x)]
    assert (run(check) == 0) == is_good
    assert is_good or "ca.key" in capsys.readouterr().err
    (one_x.parent / "certs/ca.key").unlink()
    assert run(check) == 0


def test_effective_values_are_shown_without_secrets(
    one_x: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CIPHERMQ_DATABASE__HOST", "db.example")
    assert run(["config", "show", "--config", str(one_x)]) == 0
    text = capsys.readouterr().out
    found = tomllib.loads(text)
    assert found["server"]["address"] == "127.0.0.1:5672"
    assert found["tls"]["cert_path"] == str(one_x.parent / "certs" / "server.crt")
    assert found["tls"]["crl_path"] == ""
    assert found["one_x"] == {"enabled": True, "tls_1_2": True}
    assert found["access"]["allow_all"] is False
    assert found["database"]["host"] == "db.example"
    assert found["limits"]["max_publish_window"] == 64
    assert run(["config", "show", "--config", str(one_x), "--json"]) == 0
    as_json = capsys.readouterr().out
    assert json.loads(as_json)["database"]["host"] == "db.example"
    for secret in ("hunter2", AES_KEY):
        assert secret not in text + as_json


def test_a_section_without_effect_is_named(one_x: Path, capsys: pytest.CaptureFixture[str]) -> None:
    one_x.write_text(one_x.read_text() + "[acl]\nadmin_cns = ['admin']\n")
    assert run(["config", "check", "--config", str(one_x)]) == 0
    assert "[acl]" in capsys.readouterr().out
