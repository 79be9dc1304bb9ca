"""The file that says how far a move is, which the command and the server both write."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
from msgspec.structs import replace

from ciphermq.cluster.move.progress import LeftMessages, MoveProgress
from ciphermq.errors import ConfigError
from ciphermq.server.storage.move_note import MoveFile, MoveNote, MoveStep

pytestmark = pytest.mark.extended


@pytest.fixture
def file(tmp_path: Path) -> MoveFile:
    file = MoveFile(tmp_path / "engine-move.json")
    file.write(MoveNote(target="rabbitmq"))
    return file


@pytest.mark.parametrize("noticed", [False, True])
async def test_a_move_does_not_undo_the_request_to_go_back(file: MoveFile, noticed: bool) -> None:
    progress = MoveProgress(file, MoveNote(target="rabbitmq"), lambda: LeftMessages(5, {}))
    await progress.begin()
    file.write(MoveNote(target="embedded"))
    if noticed:
        file.noticed()
    progress.moved += 1
    await progress.stop()
    step = MoveStep.STOPPING if noticed else MoveStep.ASKED
    assert file.read() == MoveNote(target="embedded", step=step)


def test_a_server_of_another_user_can_read_what_root_wrote(file: MoveFile) -> None:
    assert file.path.stat().st_mode & 0o777 == 0o644


def test_a_start_with_its_engine_resumes_an_interrupted_move(file: MoveFile) -> None:
    moving = MoveNote(target="rabbitmq", step=MoveStep.MOVING, moved=1, left=2)
    file.write(moving)
    file.abort("the port is in use")
    file.server_starts("embedded")
    note = file.read()
    assert note is not None
    assert (note.interrupted, note.reason) == (True, "the port is in use")
    file.server_starts("rabbitmq")
    assert file.read() == moving


MOVING = MoveNote(target="rabbitmq", step=MoveStep.MOVING, moved=1, left=2)


@pytest.mark.parametrize("killed", [False, True])
def test_a_move_goes_on_if_it_cannot_be_reversed(file: MoveFile, killed: bool) -> None:
    file.write(MOVING)
    file.ask("embedded")
    file.ask("embedded")
    file.noticed()
    file.update(later := replace(MOVING, moved=2, left=1, roomy=["q"]))
    if not killed:
        file.abort("another server runs")
    file.server_starts("rabbitmq")
    file.update(later)
    note = file.read()
    assert note.not_turned.startswith("the server was started" if killed else "another server")
    assert replace(note, not_turned="") == later


def test_a_request_waits_for_the_progress_that_is_being_written(file: MoveFile) -> None:
    file.write(MOVING)
    asking = threading.Thread(target=file.ask, args=["embedded"])

    class SlowFile(MoveFile):
        def write(self, note: MoveNote) -> None:
            asking.start()
            asking.join(0.3)
            super().write(note)

    SlowFile(file.path).update(later := replace(MOVING, moved=2))
    asking.join()
    assert file.read() == MoveNote(target="embedded", turns=later)


def test_an_error_of_the_disk_does_not_advise_deleting_the_note(tmp_path):
    with pytest.raises(ConfigError, match="Check the disk") as raised:
        MoveFile(tmp_path).read()
    assert "delete it" not in str(raised.value).lower()
