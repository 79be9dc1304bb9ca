"""The benchmark of a service runs, and reports every row."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from bench.helpers import jobs, shop_tables
from bench.helpers.shops import SYSTEMS
from bench.helpers.slow_link import SlowLink
from bench.topics import transactions
from support.sql.postgres import required_binaries
from support.user.bench_tables import assert_as_in_the_manual

pytestmark = pytest.mark.long


@pytest.mark.soak
@pytest.mark.timeout(500)
def test_every_part_is_measured_for_every_system(tmp_path: Path) -> None:
    required_binaries()
    pytest.importorskip("pgqueuer")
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
    shown = {name for lines in shop_tables.TABLES.values() for line in lines for name in line.units}
    assert rows.keys() == shown | {"polls"}
    assert_as_in_the_manual("transactions", done.stdout)
    systems = set(result["systems"])
    assert systems >= set(SYSTEMS) - {"procrastinate"}
    for name in ("backlog", "stream", "latency", "replicas", "commits"):
        assert all(rows[name][system] > 0 for system in systems - {"procrastinate"})
    assert rows["batch"].keys() == {"plain", "async", "sqlite"}
    for name in ("jobs", "delayed"):
        assert all(rows[name][system] > 0 for system in systems - {"pgqueuer_tx"})
    for name in jobs.BACKLOGS:
        assert all(rows[name][system] > 0 for system in systems - {"pgqueuer_tx", "sqlite", "huey"})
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
        ({"plain": 4.21, "pgqueuer": 0}, ["4.2", "0"]),
        ({"plain": 5}, ["5", ""]),
    ],
)
def test_a_cell_has_its_ratio_to_the_peer(row: dict[str, float], cells: list[str]) -> None:
    line = shop_tables.Line("a rate", {"rate": ""}, has_ratio=True)
    assert [shop_tables.cell(line, {"rate": row}, each) for each in ("plain", "pgqueuer")] == cells


def test_the_slow_link_holds_an_answer_back_and_passes_the_end_on() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        link = SlowLink(listener.getsockname()[1])
        link.delay = 0.05
        with link.listening() as port, socket.create_connection(("127.0.0.1", port)) as client:
            client.sendall(b"?")
            with listener.accept()[0] as server:
                assert server.recv(1) == b"?"
                began = time.monotonic()
                server.sendall(b"!")
            assert client.recv(1) == b"!"
            assert time.monotonic() - began >= link.delay
            assert client.recv(1) == b""
