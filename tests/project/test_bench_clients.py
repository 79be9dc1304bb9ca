"""The benchmark of many clients runs, and says what a message costs each process."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from support.waiting import TIMEOUT

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.soak
def test_the_clients_benchmark_reports_every_metric_and_cleans_up(tmp_path: Path) -> None:
    words = ["--json", "--messages", "100", "--rounds", "1", "--pairs", "2"]
    done = subprocess.run(
        [sys.executable, "-m", "bench", "clients", *words, "--directory", str(tmp_path)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert found["callers"] == {"handlers": 100, "pairs": 2}
    for result in found["results"].values():
        assert result.keys() == {
            "messages_per_second",
            "p50_ms",
            "p99_ms",
            "slowest_to_fastest",
            "sender_cpu_us",
            "broker_cpu_us",
            "receiver_cpu_us",
            "broker_kb_a_connection",
        }
        # The processor's time is counted in hundredths of a second, and may be none for so few.
        measured = "messages_per_second", "p50_ms", "p99_ms", "slowest_to_fastest"
        assert all(result[each] > 0 for each in measured)
    assert list(tmp_path.iterdir()) == []
