"""Without the cluster extension, a server refuses to start if messages may be in RabbitMQ."""

from __future__ import annotations

from pathlib import Path

import pytest

from ciphermq._common import extensions
from ciphermq.cli.broker import config as config_command
from ciphermq.errors import ConfigError, NotInstalled
from ciphermq.server.assembly import assemble
from ciphermq.server.settings import load_server_settings
from ciphermq.server.storage.move_note import EngineKind, MoveFile, MoveNote, MoveStep
from support.machine.nowhere import NOWHERE
from support.queues.deployment import make_deployment


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(extensions, "registrations", dict)
    return make_deployment(tmp_path).config


def refusal(config: Path) -> str:
    """Return the error of the start, which `config check` must give, too."""
    with pytest.raises(NotInstalled) as start:
        assemble(load_server_settings(config), None, None)
    with pytest.raises(NotInstalled) as check:
        config_command.check(config)
    assert start.value.name == check.value.name == "ciphermq.cluster"
    return str(start.value)


def write_note(config: Path, note: MoveNote) -> MoveFile:
    storage = load_server_settings(config).storage
    storage.directory.mkdir(exist_ok=True)
    file = MoveFile(storage.move_path)
    file.write(note)
    return file


def test_the_engine_rabbitmq_is_refused(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CIPHERMQ_ENGINE__KIND", "rabbitmq")
    monkeypatch.setenv("CIPHERMQ_ENGINE__ADDRESSES", NOWHERE)
    monkeypatch.setenv("CIPHERMQ_ENGINE__PASSWORD", "x")
    monkeypatch.setenv("CIPHERMQ_DATABASE__HOST", NOWHERE)
    assert "engine.kind" in refusal(config)


@pytest.mark.parametrize("target", ["embedded", "rabbitmq"])
@pytest.mark.parametrize("step", [MoveStep.ASKED, MoveStep.STOPPING, MoveStep.MOVING])
def test_an_unfinished_move_is_refused_and_its_note_stays(
    config: Path, target: EngineKind, step: MoveStep
) -> None:
    file = write_note(config, note := MoveNote(target=target, step=step))
    assert str(file.path) in refusal(config)
    assert file.read() == note


def test_a_finished_move_is_no_obstacle(config: Path) -> None:
    write_note(config, MoveNote(target="embedded", step=MoveStep.DONE))
    assert assemble(load_server_settings(config), None, None).move is None


@pytest.mark.parametrize(
    ("variable", "setting"),
    [("DATABASE__HOST", "[database]"), ("ENGINE__ADDRESSES", "engine.addresses")],
)
def test_a_setting_that_does_less_is_a_warning_of_the_start_and_of_the_check(
    config: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    variable: str,
    setting: str,
) -> None:
    monkeypatch.setenv(f"CIPHERMQ_{variable}", NOWHERE)
    assemble(load_server_settings(config), None, None)
    (record,) = [each for each in caplog.records if "ciphermq.cluster" in each.message]
    assert record.levelname == "WARNING"
    assert setting in record.message
    with pytest.raises(ConfigError, match=r"ciphermq\.cluster"):
        config_command.check(config, strict=True)


def test_the_check_refuses_zeromq_without_its_extension(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CIPHERMQ_SERVER__ZMQ_ADDRESS", NOWHERE)
    with pytest.raises(NotInstalled) as caught:
        config_command.check(config)
    assert caught.value.name == "ciphermq.zmq"
