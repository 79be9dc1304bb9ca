"""What `ciphermq engine move` says to somebody who waits, or who is in the wrong place."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ciphermq.cli.broker import serve
from ciphermq.cluster import cli as engine
from ciphermq.errors import PreconditionFailed, Unfinished
from ciphermq.server import move_watch
from ciphermq.server.assembly import assemble
from ciphermq.server.settings import ServerSettings, load_server_settings
from ciphermq.server.storage import presence
from ciphermq.server.storage.move_note import MoveFile, MoveNote, MoveStep
from ciphermq.server.storage.presence import server_present
from ciphermq.testing.processes import TemporaryDeployment, free_port
from support.user.systemd import notification_socket
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended


class NoteSequence(MoveFile):
    """A note that changes from one read to the next."""

    def __init__(self, path: Path, *notes: MoveNote) -> None:
        super().__init__(path)
        self._notes = list(notes)

    def read(self) -> MoveNote | None:
        return self._notes.pop(0)


def test_a_move_that_stands_still_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(engine, "_STALL_TIMEOUT", 0.0)
    moving = MoveNote(target="rabbitmq", step=MoveStep.MOVING, moved=1, left=5)
    done = MoveNote(target="rabbitmq", step=MoveStep.DONE, moved=6)
    with server_present(tmp_path):
        notes = NoteSequence(tmp_path / "note", moving, moving, done)
        engine._follow(notes, "rabbitmq", as_json=False, vhost="/")
    said = capsys.readouterr()
    assert "0 s" in said.err
    assert "6 messages" in said.out
    assert "rabbitmqctl" not in said.err


def test_a_move_back_says_that_queues_stay(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    done = MoveNote(target="embedded", step=MoveStep.DONE, moved=6)
    engine._follow(NoteSequence(tmp_path, done), "embedded", as_json=False, vhost="our queues")
    said = capsys.readouterr()
    assert "unless" in said.out
    assert "`rabbitmqctl list_queues --vhost 'our queues' name messages`" in said.err
    assert "`rabbitmqctl delete_queue --vhost 'our queues' NAME`" in said.err


def test_a_move_that_no_server_notices_is_not_done(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "_NOTICE_TIMEOUT", 0.0)
    file = MoveFile(tmp_path / "note")
    file.write(MoveNote(target="rabbitmq"))
    with server_present(tmp_path), pytest.raises(Unfinished, match="noticed"):
        engine._follow(file, "rabbitmq", as_json=False, vhost="/")


def test_a_move_that_cannot_be_reversed_is_not_taken_for_the_one_asked(tmp_path: Path) -> None:
    done = MoveNote(target="rabbitmq", step=MoveStep.DONE, not_turned="the port is in use")
    with pytest.raises(PreconditionFailed, match="the port is in use"):
        engine._follow(NoteSequence(tmp_path, done), "embedded", as_json=False, vhost="/")


def test_a_server_without_the_database_of_a_move_warns(tmp_path: Path) -> None:
    with TemporaryDeployment(tmp_path / "stage", [], port=free_port()) as stage:
        data = stage.deployment.server / "data"
        data.mkdir(exist_ok=True)
        MoveFile(data / "engine-move.json").write(MoveNote(target="embedded", step=MoveStep.DONE))
        stage.broker().wait_for(r"no \[database\]")


def test_a_configuration_that_no_broker_has_used_is_refused(tmp_path: Path) -> None:
    with TemporaryDeployment(tmp_path / "stage", [], port=free_port()) as stage:
        shutil.rmtree(stage.deployment.server / "data")
        with pytest.raises(
            PreconditionFailed, match=re.escape(str(stage.deployment.server / "data"))
        ):
            engine.move(config=stage.deployment.config, status=True)


class StoppedServer:
    """A deployment whose server has run with the embedded engine."""

    def __init__(self, stage: TemporaryDeployment) -> None:
        self.stage = stage
        self.config = stage.deployment.config
        self._embedded = self.config.read_text()
        storage = load_server_settings(self.config).storage
        storage.directory.mkdir(exist_ok=True)
        self.file = MoveFile(storage.move_path)

    def name_a_cluster(self) -> None:
        """Configure a cluster at a port where nothing listens."""
        port = free_port()
        cluster = f'[engine]\nkind = "rabbitmq"\naddresses = ["127.0.0.1:{port}"]\npassword = "x"\n'
        database = f'\n[database]\nhost = "127.0.0.1"\nport = {port}\npassword = "x"\n'
        self.config.write_text(self._embedded.replace("[engine]\n", cluster, 1) + database)


@pytest.fixture
def stopped(tmp_path: Path) -> Iterator[StoppedServer]:
    with TemporaryDeployment(tmp_path / "stage", [], port=free_port()) as stage:
        yield StoppedServer(stage)


@pytest.fixture
def checks(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The command's checks of the cluster, which pass."""
    monkeypatch.setattr(engine, "_check", check := Mock(return_value=True))
    return check


@pytest.mark.timeout(20)
@pytest.mark.parametrize("step", [MoveStep.ASKED, MoveStep.STOPPING, MoveStep.MOVING])
def test_without_a_server_the_command_says_so(
    stopped: StoppedServer,
    checks: Mock,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    step: MoveStep,
) -> None:
    monkeypatch.setattr(engine, "_NOTICE_TIMEOUT", 0.0)
    stopped.name_a_cluster()
    stopped.file.write(MoveNote(target="rabbitmq", step=step, left=3))
    for as_json in False, True:
        with pytest.raises(Unfinished, match="no server"):
            engine.move(config=stopped.config, status=True, as_json=as_json)
    assert json.loads(capsys.readouterr().out)["step"] == step
    with pytest.raises(Unfinished, match="no server"):
        engine.move(config=stopped.config)
    assert checks.called == (step is not MoveStep.MOVING)
    assert "starts again" not in capsys.readouterr().err


def test_a_start_with_the_former_engine_clears_a_move_that_never_began(
    stopped: StoppedServer,
) -> None:
    stopped.file.write(MoveNote(target="rabbitmq", step=MoveStep.STOPPING))
    assemble(load_server_settings(stopped.config), Mock(), stopped.config)
    note = stopped.file.read()
    assert note is not None
    assert not note.under_way


@pytest.mark.parametrize("step", [MoveStep.STOPPING, MoveStep.MOVING])
def test_a_start_with_the_former_engine_lets_the_command_ask_again(
    stopped: StoppedServer, checks: Mock, capsys: pytest.CaptureFixture[str], step: MoveStep
) -> None:
    stopped.file.write(MoveNote(target="rabbitmq", step=step))
    server = stopped.stage.broker()
    why = 'engine.kind = "embedded"'
    if step is MoveStep.MOVING:
        with pytest.raises(Unfinished, match=why):
            engine.move(config=stopped.config, status=True)
    else:
        engine.move(config=stopped.config, status=True)
        assert why in capsys.readouterr().out
        assert stopped.file.read().step is MoveStep.REFUSED
    stopped.name_a_cluster()
    with pytest.raises(PreconditionFailed, match=r"127\.0\.0\.1"):
        engine.move(config=stopped.config)
    assert checks.called
    assert server.running


@pytest.mark.usefixtures("checks")
def test_a_move_under_systemd_does_not_wait_for_a_cluster_that_is_down(
    stopped: StoppedServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SYSTEMD_EXEC_PID", raising=False)
    with notification_socket(TIMEOUT) as notifications:
        stopped.stage.broker({"NOTIFY_SOCKET": notifications.getsockname()})
        assert notifications.recv(4096) == b"READY=1"
        stopped.name_a_cluster()
        with pytest.raises(PreconditionFailed, match=r"127\.0\.0\.1"):
            engine.move(config=stopped.config)
        assert notifications.recv(4096) == b"READY=1"


@pytest.mark.parametrize("step", [MoveStep.STOPPING, MoveStep.MOVING, None])
def test_any_failure_of_the_restart_leads_back_to_the_former_engine(
    stopped: StoppedServer, monkeypatch: pytest.MonkeyPatch, step: MoveStep | None
) -> None:
    """`step`: that of the note at the failure; None if somebody has deleted it."""
    kinds: list[str] = []

    async def one_run(settings: ServerSettings, *_: object, **__: Any) -> bool:
        kinds.append(settings.engine.kind)
        if settings.engine.kind == "rabbitmq":
            if step is not None:
                stopped.file.write(MoveNote(target="rabbitmq", step=step))
            raise RuntimeError("nobody expects this")
        stopped.name_a_cluster()
        return len(kinds) == 1

    monkeypatch.setattr(serve, "_serve", one_run)
    monkeypatch.setattr(move_watch, "_log", log := Mock())
    settings = load_server_settings(stopped.config)
    serve.serve(settings, Mock(), stopped.config, as_json=False, attended=False)
    assert kinds == ["embedded", "rabbitmq", "embedded"]
    assert log.error.call_args.kwargs["reason"] == "RuntimeError: nobody expects this"
    if step is not None:
        failure = pytest.raises((PreconditionFailed, Unfinished), match="nobody expects this")
        with server_present(stopped.file.path.parent), failure:
            engine._follow(stopped.file, "rabbitmq", as_json=False, vhost="/")


@pytest.mark.parametrize("seconds", [0.0, 0.2])
async def test_partly_moved_queues_are_named_only_if_there_are_some(
    stopped: StoppedServer, monkeypatch: pytest.MonkeyPatch, seconds: float
) -> None:
    monkeypatch.setattr(move_watch, "_POLL_INTERVAL", 0.05)
    stopped.file.write(MoveNote(target="embedded"))
    move = Mock(finish_queues=lambda: asyncio.sleep(seconds))
    await move_watch.watch_for_move(stopped.file, stopped.config, move, asyncio.Event())
    note = stopped.file.read()
    assert (note.step, bool(note.reason)) == (MoveStep.STOPPING, bool(seconds))


def test_the_way_back_counts_batches() -> None:
    for left, said in (1, "1 batch "), (2, "2 batches "):
        note = MoveNote(target="embedded", step=MoveStep.MOVING, left=left)
        assert said in engine.describe(note)


@pytest.mark.timeout(20)
def test_the_command_ends_when_the_server_does_not_return(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine, "_RESTART_TIMEOUT", 0.0)
    monkeypatch.setattr(presence, "is_server_absent", Mock(side_effect=[False, True]))
    file = MoveFile(tmp_path / "note")
    file.write(MoveNote(target="rabbitmq", step=MoveStep.MOVING, moved=2, left=1))
    with pytest.raises(Unfinished, match=r"no server.* 2 messages"):
        engine._follow(file, "rabbitmq", as_json=False, vhost="/")


def test_an_old_refusal_is_not_the_answer_to_a_new_command(
    stopped: StoppedServer, checks: Mock
) -> None:
    checks.return_value = False
    stopped.name_a_cluster()
    stopped.file.write(MoveNote(target="rabbitmq", step=MoveStep.REFUSED, reason="long ago"))
    with pytest.raises(PreconditionFailed, match=re.escape(str(stopped.config))):
        engine.move(config=stopped.config)
