"""A listing reaches all entries, says when there are more, and keeps ids on one line."""

from __future__ import annotations

import json
import sys
import uuid

import pytest

from ciphermq import sync
from ciphermq._common import limits
from ciphermq.cli.common.output import print_table
from ciphermq.cli.main import run
from cli.live import broker, deployment
from support.queues.broker import Broker

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]

__all__ = ["broker", "deployment"]


@pytest.fixture
def dead_ids(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Nine dead letters with a reason each. One batch has more reasons than an answer has rows."""
    with sync.connect(identity="bob") as bob:
        ids = []
        for size in (1, 5, 1, 2):
            bob.sender("bob").send_many(["x"] * size)
            with bob.receiver(limit=size) as messages:
                for message in messages:
                    message.reject(f"reason-{len(ids)}")
                    ids.append(message.id)
        # Only a delivery rejoins the dead letters of a batch.
        with bob.receiver("dead.bob", limit=len(ids)) as messages:
            assert next(iter(messages)).id == ids[0]
    # A command's parser is built once, and would keep the lowered limit for all later tests.
    assert run(["dead", "--help"]) == 0
    monkeypatch.setattr(limits, "MAX_PEEK", 3)
    return ids


def listed(capsys: Capture, *words: str) -> tuple[list[str], bool]:
    """The ids, and whether the command says that there are more."""
    capsys.readouterr()
    assert run([*words, "--json", "-i", "bob"]) == 0
    out, err = capsys.readouterr()
    rows = json.loads(out)
    return [each for row in rows for each in row.get("broker_ids") or [row["id"]]], "more" in err


def test_every_dead_letter_is_reached(dead_ids: list[str], capsys: Capture) -> None:
    for count, letters in ((1, 1), (2, 6), (3, 7), (4, 9), (1000, 9)):
        found = listed(capsys, "dead", "list", "bob", "-n", str(count))
        assert found == (dead_ids[:letters], letters < 9)
        rest = listed(capsys, "dead", "list", "bob", "--skip", str(count))
        assert rest == (dead_ids[letters:], False)
    assert listed(capsys, "peek", "dead.bob", "-n", "1", "--all") == (dead_ids, False)
    assert listed(capsys, "dead", "show", "bob", "-n", "2") == (dead_ids[:2], True)


@pytest.mark.parametrize("columns", [2, 5, 11])
@pytest.mark.parametrize(
    ("value", "at"),
    [(str(uuid.uuid4()), 0), (str(uuid.uuid4()), -1), ("5E" * 20, 1), ("queue." * 7, 0)],
    ids=["first id", "last id", "serial", "name"],
)
def test_an_id_stays_on_one_line_at_80_columns(
    capsys: Capture, monkeypatch: pytest.MonkeyPatch, columns: int, value: str, at: int
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    row = ["some words of a reason"] * columns
    row[at] = value
    print_table([f"column {number}" for number in range(columns)], [row])
    assert any(value in line[:80] for line in capsys.readouterr().out.splitlines())


@pytest.mark.parametrize("width", [40, 60, 80, 100, 120])
def test_a_table_cuts_no_word_in_two(
    capsys: Capture, monkeypatch: pytest.MonkeyPatch, width: int
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    columns = ["client", "peer", "batches held", "publishes unconfirmed", "since", "note"]
    row = ["admin", "127.0.0.1:35046", "0", "12", "2026-12-31T09:30:48.758Z", "a few more words"]
    print_table(columns, [row])
    out = capsys.readouterr().out
    assert [word for word in " ".join(columns + row).split() if word not in out] == []
