"""``ciphermq queues`` prints one line for each queue on a terminal, and everything to a pipe."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from typing import Any

import pytest
from rich.cells import cell_len

from ciphermq import sync
from ciphermq.cli.broker.queue_listing import print_queues
from ciphermq.cli.main import run
from cli.live import broker, deployment

__all__ = ["broker", "deployment"]

Capture = pytest.CaptureFixture[str]
Terminal = Callable[[int], None]


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> Terminal:
    """A function that turns standard output into a terminal of the given width."""

    def become(width: int) -> None:
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        monkeypatch.setenv("COLUMNS", str(width))
        monkeypatch.setenv("LINES", "25")  # without a height, Rich ignores a dumb terminal's width
        monkeypatch.setenv("TERM", "dumb")  # no escape sequences for the bold header

    return become


def queue(name: str, count: int = 0, **members: Any) -> dict[str, Any]:
    counts = ("messages_ready", "messages_unacked", "batches", "bytes", "consumers")
    return {"name": name, "inbox": False, "owner": "shop"} | dict.fromkeys(counts, count) | members


@pytest.mark.parametrize("width", [80, 100, 200])
@pytest.mark.parametrize("count", [0, 10**7])
@pytest.mark.parametrize("name", ["orders", "dead.billing/topic:orders.eu", "x" * 255, "注文" * 40])
def test_each_queue_has_one_line(
    terminal: Terminal, capsys: Capture, width: int, count: int, name: str
) -> None:
    terminal(width)
    print_queues([queue(name, count), queue("shop", count, paused=True, messages_delayed=1)], "")
    out, err = capsys.readouterr()
    *_, header, first, second = out.splitlines()
    assert len(out.splitlines()) == 3
    assert max(map(cell_len, (header, first, second))) <= width
    assert first.startswith(name[:2])
    assert "(paused)" in second
    assert first.split()[-1] == str(count)
    assert ("--json" in err) == (name not in first or "batches" not in header)


def test_receipt_queues_are_summed_unless_paused(terminal: Terminal, capsys: Capture) -> None:
    terminal(120)
    first, second, third = (f"shop/receipts-{digit * 24}" for digit in "012")
    print_queues([queue(first, 1), queue(second, 2), queue(third, 4, paused=True)], "")
    _, paused, folded = capsys.readouterr().out.splitlines()
    assert paused.startswith(third)
    assert folded.split() == ["(2", "receipt", "queues)", "internal", "-", *"33333"]


@pytest.mark.extended
@pytest.mark.usefixtures("broker")
def test_only_a_terminal_folds_receipt_queues(terminal: Terminal, capsys: Capture) -> None:
    receipts = f"bob/receipts-{'0' * 24}"
    with sync.connect(identity="bob") as bob:
        bob.declare_queue(receipts)

    def listing(*words: str) -> str:
        capsys.readouterr()
        assert run(["queues", "list", *words, "--identity", "bob"]) == 0
        return capsys.readouterr().out

    assert receipts in listing()
    terminal(80)
    assert receipts not in listing()
    assert "(1 receipt queue)" in listing()
    assert receipts in listing("bob/")
    assert receipts in [row["name"] for row in json.loads(listing("--json"))]
