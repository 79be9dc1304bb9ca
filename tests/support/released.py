"""The code of the released commits, to run beside the current code with the same packages.

`source_of` and the fixture `previous_release` give a `src` folder for PYTHONPATH::

    subprocess.run([sys.executable, "-m", "ciphermq", ...], env=environment(previous_release))

Without the repository's history there is no such code, so the test is skipped. In CI it fails.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from support.suite.workers import one_at_a_time, shared_directory

RELEASED = "4deef4c"
RELEASE_B1 = "79108110"
RELEASE_B2 = "9ee9632b"
RELEASE_B3 = "7b3e1344"
RELEASE_B4 = "1db0860c"
RELEASE_B5 = "c6398302"
RELEASE_B6 = "4e128eeb"
RELEASE_B7 = "ddd70f38"
RELEASE_2_0 = "7f6ce1cf"
RELEASE_2_1 = "aaddc34f"
RELEASE_2_2 = "3dbe57eb"
RELEASE_3_0 = "cd3c310af"
RELEASES = (
    RELEASED,
    RELEASE_B1,
    RELEASE_B2,
    RELEASE_B3,
    RELEASE_B4,
    RELEASE_B5,
    RELEASE_B6,
    RELEASE_B7,
    RELEASE_2_0,
    RELEASE_2_1,
    RELEASE_2_2,
    RELEASE_3_0,
)
TODAY = Path(__file__).resolve().parents[2] / "src"


def source_of(commit: str, factory: pytest.TempPathFactory) -> Path:
    """The `src` of a commit, unpacked once for all workers, which so share its bytecode."""
    directory = shared_directory(factory)
    with one_at_a_time(directory):
        return _unpack(commit, directory)


def _unpack(commit: str, directory: Path) -> Path:
    source = directory / f"released-{commit}" / "src"
    if source.exists():
        return source
    archive = subprocess.run(
        ["git", "archive", commit, "src"], cwd=TODAY.parent, capture_output=True, check=False
    )
    if archive.returncode:
        why = f"commit {commit} is not in this copy of the repository (git fetch --unshallow)"
        # Forges make a shallow clone by default. CI would then pass without any compatibility test.
        if os.environ.get("CI") == "true":
            pytest.fail(f"{why}: {archive.stderr.decode(errors='replace').strip()}")
        pytest.skip(why)
    source.parent.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x", "-C", source.parent], input=archive.stdout, check=True)
    return source


def environment(source: Path) -> dict[str, str]:
    """The environment in which this interpreter imports `ciphermq` from `source`."""
    # Python would pass over a wrong folder, and import today's code without any error.
    assert (source / "ciphermq" / "__init__.py").exists()
    return {**os.environ, "PYTHONPATH": str(source)}


@pytest.fixture(scope="session")
def previous_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The only release whose programs must work beside today's."""
    return source_of(RELEASES[-1], tmp_path_factory)
