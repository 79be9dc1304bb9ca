"""The benchmark of Outbox and Inbox in PostgreSQL runs, and reports every rate."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from support.postgres import required_binaries

pytestmark = [pytest.mark.soak, pytest.mark.crash]


def test_the_rates_stand_beside_those_without_us(tmp_path: Path) -> None:
    required_binaries()
    words = ["transactions", "--json", "--messages", "1000", "--rounds", "1", "--directory"]
    done = subprocess.run(
        [sys.executable, "-m", "bench", *words, tmp_path, "--stored", "100"],
        cwd=Path(__file__).resolve().parents[2],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    results = json.loads(done.stdout)["results"]
    assert [(each["driver"], each["messages"]) for each in results] == [
        (driver, messages) for driver in ("psycopg", "asyncpg") for messages in (4, 100)
    ]
    assert all({"without", "with_outbox", "relay", "with_inbox"} < each.keys() for each in results)
    systems = json.loads(done.stdout)["orders"]
    assert list(systems) == ["service", "relay", "prepared", "filled", "procrastinate"]
    assert all(each["statements"] > 7 and each["eight"] > 0 for each in systems.values())
