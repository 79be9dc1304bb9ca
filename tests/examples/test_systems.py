"""Each system runs with the one command of its README, and prints what the README shows."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.rabbit.rabbitmq import require_rabbitmq
from support.security.softhsm import require as require_softhsm
from support.sql.postgres import required_binaries
from support.user.pages import ROOT, programs
from support.user.terminals import Terminals

pytestmark = pytest.mark.extended


@pytest.fixture
def terminals(tmp_path: Path) -> Iterator[Terminals]:
    with tempfile.TemporaryDirectory() as temporary:
        Path(temporary).chmod(0o711)  # PostgreSQL may run as another user
        with Terminals(tmp_path, {"TMPDIR": temporary, "COLUMNS": "100"}) as made:
            yield made
        assert list(Path(temporary).iterdir()) == []
    assert {path.stem for path in tmp_path.iterdir()} <= {"terminal-0", "syncs"}


def pattern_of(shown: str) -> str:
    """In a README, an ellipsis stands for a part of its line, and alone for any lines."""
    return "".join(
        r"(?:.*\n)*?" if line == "…" else ".*".join(map(re.escape, line.split("…"))) + r" *\n"
        for line in shown.splitlines()
    )


def check_readme(terminals: Terminals, example: str, block: int = 0, **environment: str) -> None:
    text = programs(ROOT / "examples" / example / "README.md", "console")[block]
    command, _, shown = text.removeprefix("$ ").partition("\n")
    terminal = terminals.start(command.replace("examples/", f"'{ROOT}'/examples/"), **environment)
    assert terminal.process.wait() == 0, terminal.screen
    assert re.fullmatch(pattern_of(shown), terminal.output), terminal.screen
    # The README leaves out a time's digits, which depend on the year, but a time must be a number.
    for field in re.findall(r'"\w+_ms": (?=…)', shown):
        assert re.search(field + r"\d{13}\b", terminal.output), terminal.screen


@pytest.mark.parametrize(
    ("example", "block", "require"),
    [
        ("sender_receiver", 0, None),
        pytest.param("sender_receiver", 1, required_binaries, marks=pytest.mark.extended),
        ("tables", 0, None),
        ("token", 0, require_softhsm),
        ("zeromq", 0, None),
    ],
)
def test_an_example_runs_without_the_calls_of_linux(terminals, example, block, require) -> None:
    if require:
        require()
    like_macos = str(ROOT / "tests/support/like_macos")
    syncs = str(terminals.directory / "syncs")
    check_readme(terminals, example, block, PYTHONPATH=like_macos, FULL_SYNCS=syncs)


@pytest.mark.slow
@pytest.mark.timeout(580)
def test_the_proxys_example_moves_a_virtual_host(terminals: Terminals) -> None:
    require_rabbitmq()
    check_readme(terminals, "proxy")
