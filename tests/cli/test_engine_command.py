"""What `ciphermq engine move` says to somebody who waits, or who is in the wrong place."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from ciphermq.cli.broker import engine
from ciphermq.cli.demo.processes import TemporaryDeployment, free_port
from ciphermq.errors import PreconditionFailed, Unfinished
from ciphermq.server.move.note import MoveFile, MoveNote, MoveStep


class NotesInTurn(MoveFile):
    """A note that changes from one look to the next."""

    def __init__(self, path: Path, *notes: MoveNote) -> None:
        super().__init__(path)
        self._notes = list(notes)

    def read(self) -> MoveNote | None:
        return self._notes.pop(0)


def test_a_move_that_stands_still_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(engine, "_STILL", 0.0)
    moving = MoveNote(target="rabbitmq", step=MoveStep.MOVING, moved=1, left=5)
    done = MoveNote(target="rabbitmq", step=MoveStep.DONE, moved=6)
    engine._follow(NotesInTurn(tmp_path, moving, moving, done), as_json=False, vhost="/")
    said = capsys.readouterr()
    assert "does the server run?" in said.err
    assert "all are there" in said.out
    assert "rabbitmqctl" not in said.err


def test_a_move_back_says_that_queues_stay(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    done = MoveNote(target="embedded", step=MoveStep.DONE, moved=6)
    engine._follow(NotesInTurn(tmp_path, done), as_json=False, vhost="our queues")
    said = capsys.readouterr()
    assert "all are there, unless RabbitMQ still holds some" in said.out
    assert "`rabbitmqctl list_queues --vhost 'our queues' name messages`" in said.err
    assert "`rabbitmqctl delete_queue --vhost 'our queues' NAME`" in said.err


def test_a_move_that_no_server_notices_is_not_done(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "_NOTICED", 0.0)
    file = MoveFile(tmp_path / "note")
    file.write(MoveNote(target="rabbitmq"))
    with pytest.raises(Unfinished, match="no running server has noticed"):
        engine._follow(file, as_json=False, vhost="/")


def test_a_server_without_the_database_of_a_move_warns(tmp_path: Path) -> None:
    with TemporaryDeployment(tmp_path / "stage", [], port=free_port()) as stage:
        data = stage.deployment.server / "data"
        data.mkdir(exist_ok=True)
        MoveFile(data / "engine-move.json").write(MoveNote(target="embedded", step=MoveStep.DONE))
        stage.broker().wait_for("the configuration has no .database.")


def test_a_configuration_that_no_broker_has_used_is_refused(tmp_path: Path) -> None:
    with TemporaryDeployment(tmp_path / "stage", [], port=free_port()) as stage:
        shutil.rmtree(stage.deployment.server / "data")
        with pytest.raises(PreconditionFailed, match="no broker has run with"):
            engine.move(config=stage.deployment.config, status=True)
