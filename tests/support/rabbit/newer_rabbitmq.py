"""Another RabbitMQ beside the one that is installed, for tests of moves to a newer version, and a
newer NATS for `python -m bench peers`::

    python -m support.rabbit.newer_rabbitmq ~/newer  # in tests/, as root on Debian: 1 min, 400 MB
    NEWER_RABBITMQ=~/newer make test-all ARGS='-k newer'

This installs the next Debian release, with both packages, in a folder. The node runs inside that
folder, but shares this system's network and the test's own folder.

If `micromamba` is installed, a specific version can come from conda-forge. All nodes of a test run
can use it instead of the installed one::

    python -m support.rabbit.newer_rabbitmq ~/4.2 4.2.5  # ten seconds, 330 MB, without NATS
    TESTED_RABBITMQ=~/4.2 make test-all ARGS='tests/cluster tests/proxy/migration'
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

_SOURCES = Path("/etc/apt/sources.list.d")
_RELEASE = "trixie"


def install(root: Path) -> None:
    """Install the next Debian release, with RabbitMQ and NATS, in the folder."""
    if shutil.which("debootstrap") is None:
        subprocess.run(["apt-get", "install", "-qq", "--yes", "debootstrap"], check=True)
    named = (
        re.search(r"^URIs: (\S+)", file.read_text(), re.M) for file in _SOURCES.glob("debian*")
    )
    mirror = next((found[1] for found in named if found), None)
    wanted = ["--variant=minbase", "--include=rabbitmq-server,nats-server", _RELEASE, str(root)]
    subprocess.run(["debootstrap", *wanted, *([mirror] if mirror else [])], check=True)


def install_version(root: Path, version: str) -> None:
    """Install this version of RabbitMQ, with its Erlang, in the folder."""
    wanted = ["--channel", "conda-forge", f"rabbitmq-server={version}"]
    subprocess.run(["micromamba", "create", "--yes", "--prefix", str(root), *wanted], check=True)


if __name__ == "__main__":
    if len(sys.argv) > 2:
        install_version(Path(sys.argv[1]), sys.argv[2])
    else:
        install(Path(sys.argv[1]))
