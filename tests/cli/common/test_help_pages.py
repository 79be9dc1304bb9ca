"""The help of every command reads well at 80 columns."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
import typer

from ciphermq.cli.main import make_app, run

Capture = pytest.CaptureFixture[str]


def all_commands(command: Any, words: list[str]) -> Iterator[tuple[list[str], Any]]:
    yield words, command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from all_commands(subcommand, [*words, name])


@pytest.fixture(autouse=True)
def narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")


@pytest.mark.extended
def test_every_help_fits_and_has_all_its_text_but_no_python_types(capsys: Capture) -> None:
    for words, command in all_commands(typer.main.get_command(make_app()), []):
        assert run([*words, "--help"]) == 0
        page = capsys.readouterr().out
        assert max(map(len, page.splitlines())) <= 80, words
        assert not re.findall(r"<\w+( range)?>|list\[|x[<>]=?\d|\[[\];]|\\\[|\[\[|\u2011", page), (
            page
        )
        flowing = " ".join(page.split())
        for parameter in command.params:
            if not parameter.hidden:
                assert " ".join((parameter.help or "").split()) in flowing, words
                assert all(name in page for name in parameter.opts if name.startswith("-"))


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("send", r"Usage: ciphermq send \[OPTIONS\] TO \[FILE\]\.\.\."),
        ("send", r"  --json +JSON .*"),
        ("send", r"  -H, --header NAME=VALUE"),
        ("init", r"  --port N +The broker's port\. \[default: 7443\]"),
        ("init", r"  --host TEXT +A host name .*"),
        ("queues declare", r"  --max-tries N +Failed .*"),
        ("exchanges declare", r"  (-t, )?--type direct\|\S+.*"),
    ],
)
def test_an_option_shows_a_word_for_its_value(capsys: Capture, words: str, line: str) -> None:
    assert run([*words.split(), "--help"]) == 0
    assert re.search(f"^{line}$", capsys.readouterr().out, re.MULTILINE)


def test_a_group_without_a_subcommand_shows_its_help(capsys: Capture) -> None:
    run(["identity", "--help"])
    page = capsys.readouterr().out
    run(["identity"])
    assert capsys.readouterr() == (page, "")
