"""The example `billing` runs as its README says."""

import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "billing"


@pytest.mark.extended
def test_each_order_gets_one_invoice(tmp_path: Path) -> None:
    words = [sys.executable, EXAMPLE / "demo.py"]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-3:] == [f"order {each} has 1 invoice" for each in (1, 2, 3)]
    assert list(tmp_path.iterdir()) == []


def test_the_worker_has_at_most_fourteen_lines_of_code() -> None:
    _docstring, *code = filter(None, (EXAMPLE / "billing.py").read_text().splitlines())
    assert len(code) <= 14
