"""A short version of `make simulate-years`, which is long enough for a renewal and a deletion."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long


@pytest.mark.slow
def test_a_deployment_runs_for_months_without_an_operator() -> None:
    words = ("-m", "simulation.years", "--weeks", "16", "--identities", "4", "--copies", "3")
    done = subprocess.run(
        [sys.executable, *words],
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    counts = {what: int(count) for count, what in re.findall(r"(\d+)  (.*)", done.stdout)}
    assert counts["handled"] >= counts["confirmed"] >= 16 * 5
    assert counts["the CA's timer: renewed"] >= 4
    # A thief who opens nothing at all would prove nothing.
    for_a_client, for_the_group = map(float, re.findall(r": ([\d.]+) days", done.stdout))
    assert 14 < for_a_client <= 30 < for_the_group
