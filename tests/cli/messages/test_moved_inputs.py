"""``send --outbox`` sends nothing twice after a rename or a move, and omits no other file."""

from __future__ import annotations

import os
import shutil
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from cli.live import broker, deployment, receive, send

__all__ = ["broker", "deployment"]

pytestmark = [pytest.mark.usefixtures("broker"), pytest.mark.extended]


@pytest.fixture
def top(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current directory, with the file ``a/data/in``."""
    (top := tmp_path / "top").mkdir()
    monkeypatch.chdir(top)
    write("a/data/in", "1\n2\n")
    return top


def write(path: str, text: str) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    with Path(path).open("a") as file:
        file.write(text)


def sent(file: str, outbox: str, *words: str) -> int:
    return send("bob", file, "--outbox", outbox, *words)


def received() -> list[str]:
    assert receive("--raw", "--to", "out") == 0
    return Path("out").read_text().split()


def move_to_another_disk(source: str, target: str) -> None:
    shutil.copytree(source, target)
    shutil.rmtree(source)


@pytest.mark.parametrize(
    ("move", "former_outbox", "outbox", "grows"),
    [
        (os.rename, "a/data/outbox", "b/data/outbox", False),
        (os.rename, "a/outbox", "b/outbox", True),
        (shutil.copytree, "a/outbox", "b/outbox", True),  # a second mount looks the same
        (move_to_another_disk, "a/outbox", "b/outbox", True),
        (os.rename, "outbox", "outbox", False),
        (os.rename, "outbox", "outbox", True),
        (move_to_another_disk, "outbox", "outbox", False),
    ],
)
def test_the_input_of_a_moved_folder_resumes(top, move, former_outbox, outbox, grows) -> None:
    assert sent("a/data/in", former_outbox) == 0
    move("a", "b")
    if grows:
        write("b/data/in", "3\n")
    assert sent("b/data/in", outbox) == 0
    shutil.rmtree("a", ignore_errors=True)
    Path("b").rename("a")
    write("a/data/in", "4\n")
    assert sent("a/data/in", former_outbox) == 0
    assert received() == (["1", "2", "3", "4"] if grows else ["1", "2", "4"])


@pytest.mark.parametrize("first_stays", [True, False], ids=["copied", "moved"])
def test_a_grown_input_on_another_disk_resumes_only_after_a_move(top, first_stays) -> None:
    places = filter(Path.is_dir, map(Path, ["/dev/shm", "/tmp"]))
    others = [place for place in places if place.stat().st_dev != top.stat().st_dev]
    if not others:
        pytest.skip("needs a second file system")
    with tempfile.TemporaryDirectory(dir=others[0]) as disk:
        assert sent("a/data/in", "outbox") == 0
        (shutil.copytree if first_stays else shutil.move)("a", f"{disk}/a")
        write(f"{disk}/a/data/in", "3\n")
        assert sent(f"{disk}/a/data/in", "outbox") == 0
    assert received() == (["1", "2", "1", "2", "3"] if first_stays else ["1", "2", "3"])


@pytest.mark.parametrize("words", [[], ["--whole"]], ids=["lines", "whole"])
def test_a_renamed_file_is_not_sent_again(top, words) -> None:
    assert sent("a/data/in", "outbox", *words) == 0
    Path("a/data/in").rename("done")
    assert sent("done", "outbox", *words) == 0
    assert received() == ["1", "2"]


@pytest.mark.parametrize("folder", ["a", "b"], ids=["in place", "moved"])
def test_a_position_of_an_older_release_resumes(top, folder) -> None:
    assert sent("a/data/in", "a/outbox") == 0
    with closing(sqlite3.connect("a/outbox")) as database:
        database.execute("DROP TABLE ciphermq_input_files")
    Path("a").rename(folder)
    write(f"{folder}/data/in", "3\n")
    assert sent(f"{folder}/data/in", f"{folder}/outbox") == 0
    assert received() == ["1", "2", "3"]


def test_a_moved_and_edited_input_is_refused(top) -> None:
    assert sent("a/data/in", "a/outbox") == 0
    Path("a").rename("b")
    Path("b/data/in").write_text("1\n3\n")
    assert sent("b/data/in", "b/outbox") == 6
    assert received() == ["1", "2"]


def test_a_moved_and_rotated_log_resumes(top) -> None:
    assert sent("a/data/in", "a/outbox") == 0
    Path("a").rename("b")
    write("b/data/in", "3\n")
    Path("b/data/in").rename("b/data/in.1")
    write("b/data/in", "4\n")
    assert sent("b/data/in.1", "b/outbox") == sent("b/data/in", "b/outbox") == 0
    assert received() == ["1", "2", "3", "4"]


@pytest.mark.parametrize("first_stays", [True, False])
def test_another_folders_file_with_the_same_lines_is_sent(top, first_stays) -> None:
    assert sent("a/data/in", "outbox") == 0
    if not first_stays:
        shutil.rmtree("a")
    write("b/data/in", "1\n2\n")
    assert sent("b/data/in", "outbox") == 0
    assert received() == ["1", "2", "1", "2"]


def test_an_outbox_that_moves_alone_keeps_its_positions(top) -> None:
    assert sent("a/data/in", "a/outbox") == 0
    write("b/data/in", "3\n")
    Path("a/outbox").rename("b/outbox")
    assert sent("b/data/in", "b/outbox") == sent("a/data/in", "b/outbox") == 0
    assert received() == ["1", "2", "3"]
