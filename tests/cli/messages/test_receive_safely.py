"""``ciphermq receive`` with senders and content that it doesn't trust."""

from __future__ import annotations

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from ciphermq.cli.main import run
from ciphermq.cli.messages.executing import Command
from ciphermq.client.environment import load_identity
from ciphermq.identity.files import TokenSettings
from ciphermq.protocol import payload
from cli.live import broker, deployment, receive, send
from support.queues.broker import Broker
from support.queues.deployment import now_ms
from support.security.self_renewal import enrolled_deployment
from support.security.variables import Platform, platform, value_of

pytestmark = pytest.mark.extended

__all__ = ["broker", "deployment", "platform"]

Capture = pytest.CaptureFixture[str]


def file_with(tmp_path: Path, content: bytes) -> Path:
    (tmp_path / "input").write_bytes(content)
    return tmp_path / "input"


def test_exec_runs_only_for_what_is_accepted(broker: Broker, tmp_path: Path) -> None:
    assert run(["send", "bob", str(file_with(tmp_path, b"admin\n")), "-i", "admin"]) == 0
    assert send("bob", file_with(tmp_path, b"x" * 1001 + b"\nalice\n")) == 0
    options = ["--from", "carol, ali*", "--route", "bob", "--max-size", "1kB"]
    assert receive(*options, "-n", 1, "--exec", f"cat >> {tmp_path}/ran") == 0
    assert (tmp_path / "ran").read_text() == "alice\n"
    broker.run(broker.reaches("dead.bob", 2, 0))
    assert send("bob", file_with(tmp_path, b"direct\n")) == 0
    assert receive("--route", "exchange:orders", "--exec", f"cat >> {tmp_path}/ran") == 0
    assert (tmp_path / "ran").read_text() == "alice\n"


@pytest.mark.parametrize(
    "mistake", [("--from", ""), ("--from", "a b"), ("--route", "exchange:"), ("--max-size", "-1")]
)
def test_a_mistake_stops_it_before_it_connects(
    deployment: object, mistake: tuple[str, str]
) -> None:
    assert receive(*mistake) == 2


def test_another_sender_doesnt_replace_a_file(
    broker: Broker, tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    chosen, batch_id = payload.new_id(), payload.batch_id
    first = batch_id(chosen, 0, now_ms())
    monkeypatch.setattr(payload, "new_id", lambda: chosen)
    monkeypatch.setattr(payload, "batch_id", lambda *given: batch_id(*given) if given[1] else first)
    for name in ("alice", "admin"):
        source = file_with(tmp_path, name.encode() * 250_000)
        assert run(["send", "bob", str(source), "--whole", "-i", name]) == 0
    capsys.readouterr()
    assert (
        receive("-n", 2, "--json", "--files", tmp_path / "in", "--inbox", tmp_path / "inbox") == 0
    )
    one, other = map(json.loads, capsys.readouterr().out.splitlines())
    assert one["id"] == other["id"] == Path(one["file"]).name
    assert [Path(row["file"]).read_text()[:5] for row in (one, other)] == ["alice", "admin"]


def test_json_on_a_terminal_has_no_control_characters(
    broker: Broker, tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "a\x1b[1m\x7f\x9b1m\u202eä\U000e0001\n"
    assert send("bob", file_with(tmp_path, text.encode()), "--header", "h=\x9b") == 0
    capsys.readouterr()
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert receive("-n", 1, "--json") == 0
    line = capsys.readouterr().out.removesuffix("\n")
    assert line.isprintable()
    assert (json.loads(line)["payload"], json.loads(line)["headers"]) == (text, {"h": "\x9b"})


def test_the_command_gets_no_secret(
    broker: Broker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert send("bob", file_with(tmp_path, b"x\n")) == 0
    for name in (
        "PIN",
        "PASSPHRASE",
        "IDENTITY_PASSPHRASE",
        "IDENTITY_SECRET",
        "HEADER_OF_ANOTHER",
    ):
        monkeypatch.setenv(f"CIPHERMQ_{name}", "withheld")
    assert receive("-n", 1, "--exec", f"env > {tmp_path}/env") == 0
    environment = (tmp_path / "env").read_text()
    assert "CIPHERMQ_SENDER=alice" in environment
    assert "CIPHERMQ_HOME=" in environment
    assert "=withheld" not in environment


def test_the_command_gets_an_identitys_directory_in_place_of_its_variable(
    platform: Platform, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = enrolled_deployment(tmp_path / "made", ["shop"], days_ago=1)
    platform.start(value_of(made, "shop"))
    identity = load_identity("shop", None)
    passed_on = Command("true", identity)._environment
    monkeypatch.delenv("CIPHERMQ_IDENTITY_SECRET")
    monkeypatch.setenv("CIPHERMQ_IDENTITY", passed_on["CIPHERMQ_IDENTITY"])
    assert load_identity(None, None).path == load_identity("shop", None).path == identity.path


def test_the_command_does_not_get_the_variable_that_an_identity_names_for_its_pin(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("CARD", "1234")
    token = TokenSettings("module.so", "label", pin="env:CARD")
    command = Command("env", SimpleNamespace(settings=SimpleNamespace(token=token)))
    assert os.environ.keys() - command._environment.keys() == {"CARD"}


def test_a_pipe_or_a_device_is_a_target(broker: Broker, tmp_path: Path) -> None:
    assert send("bob", file_with(tmp_path, b"one\ntwo\n")) == 0
    assert receive("-n", 1, "--to", os.devnull, "--inbox", tmp_path / "inbox") == 0
    os.mkfifo(pipe := tmp_path / "pipe")
    with ThreadPoolExecutor(1) as pool:
        read = pool.submit(pipe.read_bytes)
        assert receive("-n", 1, "--raw", "--to", pipe) == 0
        assert read.result() == b"two\n"
