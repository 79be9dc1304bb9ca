"""Runs tests on a copy of the package from which extensions are deleted.

    python tests/without.py all                  the core's tests, without any extension
    python tests/without.py v1,zmq WORDS…        pytest with these words, without these two

Tests that need a deleted extension are left out, as `support/suite/parts.py` describes.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Collection
from pathlib import Path

from support.suite.parts import BUILDS_ON, PACKAGE


def copy_without(extensions: Collection[str], source: Path) -> dict[str, str]:
    """Copy the package into `source`, and return the environment that imports it from there."""
    shutil.copytree(PACKAGE, source / "ciphermq")
    for name in extensions:
        shutil.rmtree(source / "ciphermq" / name)
    return {**os.environ, "PYTHONPATH": str(source)}


def main(names: str = "", *words: str) -> int:
    extensions = list(BUILDS_ON) if names == "all" else names.split(",")
    if not set(extensions) <= BUILDS_ON.keys():
        sys.exit(f"Name 'all', or some of these with commas between them: {' '.join(BUILDS_ON)}")
    with tempfile.TemporaryDirectory(prefix="ciphermq-without-") as source:
        environment = copy_without(extensions, Path(source))
        where = [sys.executable, "-c", "import ciphermq; print(ciphermq.__file__)"]
        assert subprocess.check_output(where, env=environment, text=True).startswith(source)
        return subprocess.call([sys.executable, "-m", "pytest", *words], env=environment)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
