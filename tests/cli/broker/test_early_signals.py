"""SIGHUP asks a server to reload, so it must not end one that is still importing its modules."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.extended

PROGRAM = """
import signal, sys
from ciphermq import __main__

def hook(event, arguments):
    if event == "import" and arguments[0] in ("typer", "argparse"):
        print("signalled", flush=True)
        signal.raise_signal(signal.SIGHUP)

sys.addaudithook(hook)
getattr(__main__, sys.argv.pop(1))()
"""
PROXY = pytest.mark.needs("proxy")


@pytest.mark.parametrize(
    ("words", "status"),
    [
        ("main server", 0),
        pytest.param("proxy", 0, marks=PROXY),
        pytest.param("amqpprox", 1, marks=PROXY),  # its status after the help
        ("main receive", -signal.SIGHUP),
    ],
)
def test_only_a_server_survives_sighup_during_its_first_imports(words: str, status: int) -> None:
    command = [sys.executable, "-c", PROGRAM, *words.split(), "--help"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout.startswith("signalled")
    assert (done.returncode, done.stderr) == (status, "")
