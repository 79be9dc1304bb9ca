"""No error report of Sentry or Django has a part of ``CIPHERMQ_IDENTITY_SECRET``, or a key."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from support.security.self_renewal import enrolled_deployment
from support.security.variables import Platform, platform, value_of

pytestmark = pytest.mark.long

__all__ = ["platform"]


def test_no_report_has_the_value_or_its_keys(
    tmp_path: Path, platform: Platform, free_port: int
) -> None:
    made = enrolled_deployment(tmp_path, ["shop"], days_ago=1)
    value, path = value_of(made, "shop"), made.identity("shop")
    platform.start(value)
    program = Path(__file__).with_name("variable_reports.py")
    ended = subprocess.run(
        [sys.executable, program, f"cmq://127.0.0.1:{free_port}"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    reports = json.loads(ended.stdout)
    assert len(reports) == 2 * 7
    secrets = [value[at : at + 20] for at in range(20, len(value) - 20, 10)]
    for key in (path / "key.pem", *path.glob("sealing/*.key")):
        secrets += [line[:20] for line in key.read_text().splitlines()[2:-2]]
    assert [each for each in secrets if each in "".join(reports)] == []
