"""The audit trail on a disk that fails, or loses what was not synced."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from ciphermq._common import disk, system
from ciphermq.audit.entries import Event
from ciphermq.audit.files import TrailFiles
from ciphermq.audit.verify import read_trail, verify


def trail(directory: Path, most_bytes: int = 1 << 20) -> TrailFiles:
    return TrailFiles(directory, most_bytes=most_bytes, keep_days=400)


def events_in(directory: Path) -> list[str]:
    return [read.entry.event for _, read in read_trail(directory) if read.entry]


def io_error(*_: object, **__: object) -> Any:
    raise OSError(errno.EIO, "Input/output error")


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    directories: list[Path] = []
    monkeypatch.setattr(disk, "sync_directory", directories.append)
    return directories


@pytest.mark.parametrize("exists", [False, True])
def test_the_name_of_a_new_trails_directory_is_durable(
    tmp_path: Path, synced: list[Path], exists: bool
) -> None:
    """Otherwise clients would report a replaced trail after a power cut."""
    directory = tmp_path / "audit"
    if exists:
        directory.mkdir()
    trail(directory).append(())
    assert set(synced) == {tmp_path, directory}


@pytest.mark.parametrize("make", ["make_private_directory", "make_data_directory"])
def test_the_names_of_other_new_directories_are_durable(
    tmp_path: Path, synced: list[Path], make: str
) -> None:
    for _ in range(2):
        getattr(disk, make)(tmp_path / "a" / "b")
    assert synced == [tmp_path, tmp_path / "a"]


def test_events_are_written_once_although_an_old_file_cant_be_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciphermq.audit.files.AUDIT_FILE", 1)
    files = trail(tmp_path, most_bytes=1)
    files.append([Event(0, "one", {})])
    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", io_error)
        files.append([Event(0, "two", {})])
    assert events_in(tmp_path).count("two") == 1
    files.append([Event(0, "three", {})])
    assert len(list(tmp_path.iterdir())) == 1
    assert verify(tmp_path).problems == []


def test_a_damaged_end_is_recorded_although_the_first_attempt_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trail(tmp_path).append([Event(0, "one", {})])
    with next(tmp_path.iterdir()).open("ab") as file:
        file.write(b"damage\n")
    files = trail(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(system, "sync_data", io_error)
        with pytest.raises(OSError, match="Input/output"):
            files.append(())
    files.append([Event(0, "two", {})])
    files.append([Event(0, "three", {})])
    assert events_in(tmp_path)[1:] == ["one", "damaged end put aside", "two", "three"]
