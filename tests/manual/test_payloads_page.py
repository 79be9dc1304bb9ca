"""The programs of the section on large payloads do what it says."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from support.background import background_broker
from support.deployment import make_deployment

PAGE = (Path(__file__).resolve().parents[2] / "docs/guides/messaging.md").read_text()
SECTION = PAGE.partition("\n## Large payloads\n")[2]
SENDER, RECEIVER = re.findall(r"^```py\n(.*?)^```$", SECTION, re.M | re.S)


def test_a_file_arrives(tmp_path: Path) -> None:
    deployment = make_deployment(tmp_path, ["shop", "bob"])
    scan = os.urandom(5_000_000)
    (tmp_path / "scan.tiff").write_bytes(scan)
    with background_broker(deployment) as broker:
        environment = {
            **os.environ,
            "CIPHERMQ_HOME": str(deployment.home),
            "CIPHERMQ_URL": broker.url,
        }
        receiver = subprocess.Popen(
            [sys.executable, "-c", RECEIVER],
            env=environment,
            cwd=tmp_path,
            stdout=subprocess.PIPE,
            text=True,
        )
        try:
            while not broker.consumers:
                assert receiver.poll() is None
            subprocess.run(
                [sys.executable, "-c", SENDER],
                env=environment,
                cwd=tmp_path,
                check=True,
                timeout=60,
            )
            assert receiver.communicate(timeout=60)[0] == "shop image/tiff 5000000\n"
        finally:
            receiver.kill()
    assert (tmp_path / "received.tiff").read_bytes() == scan
