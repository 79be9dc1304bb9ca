"""The shell commands name a beginner's mistake, and keep their output and exit status."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.cli.messages.lines import begins_json_document
from cli.live import broker, deployment, send

__all__ = ["broker", "deployment"]

pytestmark = pytest.mark.extended

IMAGE = b"\x89PNG\r\n\x1a\n\0\0IEND"
ORDER = json.dumps({"id": 2, "items": ["tea"]}, indent=2)


@pytest.mark.parametrize(
    ("content", "options", "written", "warnings"),
    [
        (IMAGE, [], IMAGE + b"\n", 1),
        (IMAGE, ["--raw"], IMAGE, 0),
        (b"caf\xe9\n", [], b"caf\xe9\n", 0),
        ("Grüße\r\n".encode(), [], "Grüße\n".encode(), 0),
    ],
)
def test_receive_warns_once_if_it_changes_binary_content(
    broker, tmp_path: Path, capsysbinary, content, options, written, warnings
) -> None:
    (tmp_path / "in").write_bytes(content)
    for _ in range(2):
        assert send("bob", tmp_path / "in", "--whole") == 0
    capsysbinary.readouterr()
    assert run(["receive", "--identity", "bob", "--count", "2", *options]) == 0
    out, err = capsysbinary.readouterr()
    assert (out, err.count(b"--raw")) == (written * 2, warnings)


def test_a_text_in_place_of_a_file_gets_the_hint_of_a_pipe(broker, capsys) -> None:
    for command in ("send", "request"):
        for text in ('{"id": 2}', "long " * 100):
            assert run([command, "bob", text, "--identity", "alice"]) == 2
            assert "echo 'TEXT' |" in capsys.readouterr().err


def test_send_names_whole_for_an_indented_document(broker, tmp_path: Path, capsys) -> None:
    (tmp_path / "order.json").write_text(ORDER)
    for options, count in (([], 6), (["--outbox", str(tmp_path / "out.db")], 6), (["--whole"], 1)):
        assert send("bob", tmp_path / "order.json", *options) == 0
        out, err = capsys.readouterr()
        assert out.startswith(f"{count} message")
        assert err.count("--whole") == (count > 1)


@pytest.mark.parametrize(
    ("content", "warnings"), [(b"%PDF-1.7\n1 0 obj\n", 1), (b"PK\n\3\0\n", 1), (b"caf\xe9\n\n", 0)]
)
def test_send_names_whole_for_a_binary_file(broker, tmp_path: Path, capsys, content, warnings):
    (tmp_path / "in").write_bytes(content)
    for options in ([], ["--outbox", str(tmp_path / "out.db")]):
        assert send("bob", tmp_path / "in", *options) == 0
        assert capsys.readouterr().err.count("--whole") == warnings


def test_only_a_document_of_several_lines_counts_as_one() -> None:
    documents = [ORDER, "\ufeff\r\n{\r\n", '{"id": 2,\n "n": 1}\n', "[\n  1,\n"]
    others = ["", '{"id": 1}\n\n', '{"id": 1}\n{"id": 2}\n', "[info] a\n[info] b\n", "[[\n" * 9999]
    for text in documents + others:
        assert begins_json_document(text.encode().splitlines(keepends=True)) is (text in documents)


def test_a_request_that_times_out_names_its_option(broker, tmp_path: Path, capsys) -> None:
    (tmp_path / "in").write_text("anyone?")
    assert run(["request", "bob", str(tmp_path / "in"), "-i", "alice", "--wait", "0.1"]) == 4
    assert "--wait" in capsys.readouterr().err


def test_a_wait_of_zero_names_a_value_that_takes_messages(broker, capsys) -> None:
    assert run(["receive", "--identity", "bob", "--wait", "0"]) == 0
    out, err = capsys.readouterr()
    assert out == ""
    assert "--wait 1s" in err
