"""The benchmark of a service runs, and reports every row."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from bench import transactions
from bench.shops import SYSTEMS
from support.sql.postgres import required_binaries

pytestmark = pytest.mark.extended


@pytest.mark.soak
@pytest.mark.timeout(500)
def test_every_part_is_measured_for_every_system(tmp_path: Path) -> None:
    required_binaries()
    pytest.importorskip("pgqueuer", reason="it needs a newer uvloop than the lowest")
    pytest.importorskip("huey")
    words = f"transactions --messages 2 --rounds 1 --stored 50 --json {tmp_path}/result".split()
    done = subprocess.run(
        [sys.executable, "-m", "bench", *words, "--parts", ",".join(transactions.PARTS)],
        cwd=Path(__file__).resolve().parents[2],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert "switched to WAL" not in done.stderr
    result = json.loads((tmp_path / "result").read_text())
    rows = result["rows"]
    assert rows.keys() == transactions._ROWS.keys()
    for name in ("backlog", "batch", "stream", "latency", "replicas", "commits"):
        assert all(rows[name][system] > 0 for system in SYSTEMS)
    assert all(trips > rows["commits"][name] >= 2 for name, trips in rows["round_trips"].items())
    for peer in ("pgqueuer", "pgqueuer_tx"):
        fastest, _ = max(result["peer_tuning"][peer], key=lambda each: each[1])
        assert result["peer_settings"][peer] == fastest
    for system in ("plain", "async", "sqlite"):
        assert [each["waiting"] for each in result["level"][system]] == [50, 40, 30, 20, 10]
    assert [(each["driver"], each["messages"]) for each in result["drivers"]] == [
        (driver, messages) for driver in ("psycopg", "asyncpg") for messages in (1, 100)
    ]
    assert all({"without", "with_outbox", "relay", "with_inbox"} < {*d} for d in result["drivers"])


@pytest.mark.parametrize(
    ("row", "cells"),
    [
        ({"plain": 1200, "pgqueuer": 2400}, ["1,200 (0.50)", "2,400"]),
        ({"plain": 4.25, "pgqueuer": 0}, ["4.25", "0"]),
        ({"plain": 5}, ["5", "-"]),
    ],
)
def test_a_cell_has_its_ratio_to_the_peer(row: dict[str, float], cells: list[str]) -> None:
    assert [transactions._cell(row, system) for system in ("plain", "pgqueuer")] == cells
