"""A directory that can't be replaced is filled from within, whole or not at all.

A ``lost+found`` keeps a directory from being replaced, just as a mount does.
"""

from __future__ import annotations

import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from ciphermq._common import disk, volumes

pytestmark = pytest.mark.extended

FILES = ("admin/key", "ca/certificate", "notes", "server/config", "server/key")
LAST = ("server/config", "ca/certificate")


def new_volume(path: Path) -> Path:
    (path / "lost+found").mkdir(parents=True)
    return path


def fill(volume: Path, text: bytes) -> None:
    with volumes.filling(volume, last=LAST, nested=True) as directory:
        for name in FILES:
            disk.make_private_directory((directory / name).parent)
            disk.write_file(directory / name, text)


def files_in(volume: Path) -> dict[str, bytes]:
    files = (path for path in volume.rglob("*") if path.is_file())
    return {str(path.relative_to(volume)): path.read_bytes() for path in files}


def states_of_a_fill(volume: Path, text: bytes, copies: Path) -> list[Path]:
    """Fill `volume`, and return a copy of what a kill before each step would have left."""
    states: list[Path] = []

    def copying_before(step: Any) -> Any:
        def copy_and_step(*arguments: Any, **options: Any) -> Any:
            states.append(shutil.copytree(volume, copies / str(len(states)), symlinks=True))
            return step(*arguments, **options)

        return copy_and_step

    with pytest.MonkeyPatch.context() as patch:
        for name in ("rename", "rmdir", "unlink", "ftruncate"):
            patch.setattr(os, name, copying_before(getattr(os, name)))
        fill(volume, text)
    return states


@pytest.fixture(autouse=True)
def without_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(volumes.system, "sync", lambda _: None)


def check_second_attempt(state: Path) -> bool:
    """Run the command again after a kill, and return whether the first one had committed."""
    committed = any((state / name).exists() for name in LAST)
    assert volumes.may_fill(state, nested=True)
    if committed:
        with pytest.raises(FileExistsError):
            fill(state, b"second")
    else:
        fill(state, b"second")
    assert files_in(state) == dict.fromkeys(FILES, b"first" if committed else b"second")
    assert not list(state.rglob(".ciphermq*"))
    return committed


@pytest.mark.parametrize("mounts", [(), ("server",), ("server", "ca", "admin/deep/down")])
def test_a_command_can_be_run_again_after_a_kill_at_any_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mounts: tuple[str, ...]
) -> None:
    volume = new_volume(tmp_path / "volume")
    for mount in mounts:
        new_volume(volume / mount)
    current = volume
    monkeypatch.setattr(volumes, "mount_points", lambda: [current / mount for mount in mounts])
    outcomes = set()
    for current in states_of_a_fill(volume, b"first", tmp_path / "states"):
        if (current / LAST[0]).exists():
            assert all((current / name).exists() for name in FILES if not name.startswith("ca/"))
        outcomes.add(check_second_attempt(current))
    assert outcomes == {False, True}


def half_moved(tmp_path: Path) -> Path:
    states = states_of_a_fill(new_volume(tmp_path / "volume"), b"first", tmp_path / "states")
    return next(state for state in states if (state / "notes").exists())


def test_a_kill_during_the_second_attempt_does_no_harm(tmp_path: Path) -> None:
    for state in states_of_a_fill(half_moved(tmp_path), b"first", tmp_path / "later"):
        check_second_attempt(state)


def test_files_that_were_put_there_after_a_kill_are_kept(tmp_path: Path) -> None:
    state = half_moved(tmp_path)
    (state / "notes").write_bytes(b"mine")
    (state / "server").mkdir()
    before = files_in(state)
    with pytest.raises(FileExistsError):
        fill(state, b"second")
    assert files_in(state) == before


def test_a_failure_leaves_the_volume_as_it_was(tmp_path: Path) -> None:
    volume = new_volume(tmp_path / "volume")
    volume.chmod(0o2775)
    with pytest.raises(KeyboardInterrupt), volumes.filling(volume, last=["key"]) as directory:
        disk.write_file(directory / "key", b"secret")
        raise KeyboardInterrupt
    assert [path.name for path in volume.iterdir()] == ["lost+found"]
    assert volume.stat().st_mode & 0o7777 == 0o2775


@pytest.mark.parametrize("name", [".hidden", "server"])
def test_a_volume_with_anything_else_in_it_is_refused(tmp_path: Path, name: str) -> None:
    (new_volume(tmp_path) / name).mkdir()
    assert not volumes.may_fill(tmp_path, nested=True)
    with pytest.raises(FileExistsError):
        fill(tmp_path, b"new")
    assert {path.name for path in tmp_path.iterdir()} == {"lost+found", name}


@pytest.mark.parametrize("exists", [True, False])
def test_one_of_several_commands_at_once_succeeds(tmp_path: Path, exists: bool) -> None:
    volume = new_volume(tmp_path / "volume") if exists else tmp_path / "new"
    texts = [b"%d" % number for number in range(6)]
    together = threading.Barrier(len(texts))

    def attempt(text: bytes) -> bool:
        together.wait()
        try:
            fill(volume, text)
        except FileExistsError:
            return False
        return True

    with ThreadPoolExecutor(len(texts)) as pool:
        (winner,) = [text for text, won in zip(texts, pool.map(attempt, texts), strict=True) if won]
    assert files_in(volume) == dict.fromkeys(FILES, winner)


def test_the_current_directory_is_not_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    fill(tmp_path, b"new")
    assert Path("notes").read_bytes() == b"new"


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_another_users_directory_in_a_shared_place_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    os.chown(planted := new_volume(tmp_path / "backup"), 4321, 4321)
    with pytest.raises(FileExistsError):
        fill(planted, b"secret")
    assert files_in(planted) == {}
