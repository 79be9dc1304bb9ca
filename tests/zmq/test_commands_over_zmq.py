"""The commands that talk to a broker, over ZeroMQ."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from support.queues.background import background_broker
from support.queues.deployment import make_deployment

pytestmark = [pytest.mark.usefixtures("broker"), pytest.mark.extended]


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """A broker whose ZeroMQ address all commands use; bob has registered his key."""
    directory = tmp_path_factory.mktemp("zmq")
    deployment = make_deployment(directory, ["alice", "bob"])
    with background_broker(deployment, zmq=True) as running, pytest.MonkeyPatch.context() as patch:
        patch.setenv("CIPHERMQ_HOME", str(deployment.home))
        patch.setenv("XDG_CONFIG_HOME", str(directory / "config"))
        patch.setenv("CIPHERMQ_URL", running.zmq_url)
        assert run(["keys", "renew", "--identity", "bob"]) == 0
        yield


def test_send_and_receive_carry_a_file_over_zeromq(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    lines = tmp_path / "lines"
    lines.write_text("".join(f"line {number}\n" for number in range(3000)))
    assert run(["send", "bob", str(lines), "--identity", "alice"]) == 0
    capsys.readouterr()
    inbox = str(tmp_path / "inbox")
    assert run(["receive", "--inbox", inbox, "--identity", "bob", "--count", "3000"]) == 0
    assert capsys.readouterr().out == lines.read_text()


def test_keys_are_fetched_renewed_and_compared(capsys: pytest.CaptureFixture[str]) -> None:
    for words in (["show", "bob"], ["fingerprint", "bob"], ["renew"]):
        assert run(["keys", *words, "--identity", "alice"]) == 0
    assert "bob" in capsys.readouterr().out


def test_administration_commands_work_over_zeromq(capsys: pytest.CaptureFixture[str]) -> None:
    for command in (
        "queues declare jobs",
        "exchanges declare news",
        "bind news jobs",
        "peek jobs",
        "dead list",
        "purge jobs --yes",
        "status",
    ):
        assert run(command.split()) == 0, command
    capsys.readouterr()
    assert run(["queues", "list", "jo", "--json"]) == 0
    assert [row["name"] for row in json.loads(capsys.readouterr().out)] == ["jobs"]
    assert run(["queues", "delete", "jobs", "--yes"]) == 0
    capsys.readouterr()
    assert run(["queues", "delete", "jobs", "--if-empty", "--json"]) == 3
    assert json.loads(capsys.readouterr().err)["error"] == "not-found"
