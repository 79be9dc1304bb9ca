"""A command whose extension has been removed says so, and does nothing."""

from __future__ import annotations

from pathlib import Path

import pytest
import typer

from ciphermq._common import extensions
from ciphermq.cli.extensions import add_command, command_of
from ciphermq.cli.main import run
from ciphermq.errors import NotInstalled
from cli.live import broker, deployment
from cli.stored import run_json
from support.queues.broker import Broker

__all__ = ["broker", "deployment"]

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def no_extensions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extensions, "registrations", dict)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("command", "extension"),
    [
        ("keys export made -i alice", "amqp"),
        ("demo --cluster --keep made", "cluster"),
        ("service install proxy --directory made", "proxy"),
    ],
)
@pytest.mark.usefixtures("deployment")
def test_an_option_names_its_extension(command: str, extension: str, capsys: Capture) -> None:
    assert run(command.split()) == 2
    assert f"ciphermq.{extension}" in capsys.readouterr().err
    assert not Path("made").exists()


def test_a_subcommand_names_its_extension_whatever_its_arguments() -> None:
    group = typer.Typer()
    add_command(group, command_of("v1", "keys make"))
    with pytest.raises(NotInstalled) as caught:
        typer.main.get_group(group)(["make", "--out", "made"], standalone_mode=False)
    assert caught.value.name == "ciphermq.v1"


def test_nothing_is_sent_to_a_client_of_1x(broker: Broker, capsys: Capture) -> None:
    """bob has a key record too, but alice has only confirmed his key of 1.x."""
    pin = ("keys", "trust", "bob", "--one-x", "--fingerprint", "ab" * 32, "-i", "alice")
    assert run_json(capsys, *pin)[0] == 0
    Path("in").write_text("secret\n")
    status, error = run_json(capsys, "send", "bob", "in", "-i", "alice")
    assert (status, error["error"]) == (2, NotInstalled.code)
    assert "ciphermq.v1" in error["message"]
    assert broker.queue("bob") == (0, 0)
