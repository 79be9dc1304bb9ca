"""Runs the previous release's tests of its manual and its examples against today's source.

    python tests/last_release.py           all of those tests
    python tests/last_release.py WORDS…    pytest with these words; paths are those of the release

Today's pages change with the code, so they can't show that a released program still works.
`support/release_differences.py` says which of the release's tests run, and which must fail.
"""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from support.released import RELEASES, TODAY, environment

TESTS = Path(__file__).parent
MOVED: dict[str, str] = {}
"""Internal packages that the release's tests import, with today's names. A release empties this."""


def assemble(commit: str, tree: Path) -> None:
    """Fill `tree` with the release's tests, examples and pages, and with today's source."""
    command = ["git", "archive", commit, "--", ".", ":!src"]
    archive = subprocess.run(command, cwd=TODAY.parent, stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        sys.exit("The release comes from the repository's history, so this needs a full clone.")
    subprocess.run(["tar", "-x", "-C", tree], input=archive.stdout, check=True)
    shutil.copytree(TODAY, tree / "src")
    # The shared helpers and fixtures use internal names, which only today's copies follow.
    shutil.copytree(TESTS / "support", tree / "tests/support", dirs_exist_ok=True)
    for fixtures in ("conftest.py", "proxy/conftest.py"):
        shutil.copy(TESTS / fixtures, tree / "tests" / fixtures)
    for test in (tree / "tests").rglob("*.py"):
        text = test.read_text()
        for old, new in MOVED.items():
            text = text.replace(f"from {old}", f"from {new}")
        test.write_text(text)


def main(*words: str) -> int:
    with tempfile.TemporaryDirectory(prefix="ciphermq-released-") as folder:
        tree = Path(folder)
        assemble(RELEASES[-1], tree)
        command = [sys.executable, "-m", "pytest", "-p", "support.release_differences", *words]
        # pytest gets Ctrl-C too, and needs the tree while it stops its servers and reports.
        signal.signal(signal.SIGINT, lambda *_: None)
        return subprocess.call(command, cwd=tree, env=environment(tree / "src"))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
