"""Another RabbitMQ beside the one that is installed, for tests of moves to a newer version, and a
newer NATS for `python -m bench peers`::

    python -m support.newer_rabbitmq ~/newer  # in tests/, as root on Debian: a minute, 400 MB
    NEWER_RABBITMQ=~/newer make test ARGS='-k newer'

It is the next Debian with both packages, in a folder. Its node runs in there, with the network and
the test's own folder of this system.

A certain version comes from conda-forge, where there is `micromamba`. All nodes of a test run can
use it instead of the installed one::

    python -m support.newer_rabbitmq ~/4.2 4.2.5  # ten seconds, 330 MB, without NATS
    TESTED_RABBITMQ=~/4.2 make test ARGS='tests/server/engine tests/proxy/migration'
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
    """Put it there."""
    if shutil.which("debootstrap") is None:
        subprocess.run(["apt-get", "install", "-qq", "--yes", "debootstrap"], check=True)
    named = (
        re.search(r"^URIs: (\S+)", file.read_text(), re.M) for file in _SOURCES.glob("debian*")
    )
    mirror = next((found[1] for found in named if found), None)
    wanted = ["--variant=minbase", "--include=rabbitmq-server,nats-server", _RELEASE, str(root)]
    subprocess.run(["debootstrap", *wanted, *([mirror] if mirror else [])], check=True)


def install_version(root: Path, version: str) -> None:
    """Put RabbitMQ of this version there, with its Erlang."""
    wanted = ["--channel", "conda-forge", f"rabbitmq-server={version}"]
    subprocess.run(["micromamba", "create", "--yes", "--prefix", str(root), *wanted], check=True)


if __name__ == "__main__":
    if len(sys.argv) > 2:
        install_version(Path(sys.argv[1]), sys.argv[2])
    else:
        install(Path(sys.argv[1]))
