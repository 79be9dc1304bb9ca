"""What an installation compiles, and that it goes on without a compiler."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

import hatch_build

ROOT = Path(__file__).resolve().parents[2]
SOURCES = sorted((ROOT / "src").rglob("*.c"))
STRICT = ("-Werror", "-Wconversion", "-Wshadow", "-pedantic")

_ARCHIVE = "import sys; from hatchling.build import build_sdist; build_sdist(sys.argv[1])"
_WHEEL = "import sys; from hatchling.build import build_wheel; build_wheel(sys.argv[1])"

pytestmark = [
    pytest.mark.skipif(
        os.environ.get("CI") != "true"
        and not (shutil.which("cc") and Path(sysconfig.get_path("include"), "Python.h").exists()),
        reason="needs a C compiler and Python's headers (on Debian: apt install gcc python3-dev)",
    ),
    pytest.mark.extended,
]


@pytest.mark.parametrize("source", SOURCES, ids=lambda path: path.name)
def test_c_compiles_without_a_warning(source: Path, tmp_path: Path) -> None:
    command = hatch_build.command(source, tmp_path / "made.so")
    done = subprocess.run([*command, *STRICT], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def build(code: str, source: Path, target: Path, compiler: str = "") -> Path:
    """What Hatchling has built in `target`."""
    target.mkdir()
    subprocess.run(
        [sys.executable, "-c", code, target],
        cwd=source,
        env=os.environ | ({"CC": compiler} if compiler else {}),
        stdout=subprocess.DEVNULL,
        check=True,
    )
    (made,) = target.iterdir()
    return made


@pytest.mark.long
def test_a_source_archive_has_what_its_wheel_is_compiled_from(tmp_path: Path) -> None:
    archive = build(_ARCHIVE, ROOT, tmp_path / "archive")
    subprocess.run(["tar", "-xf", archive, "-C", tmp_path], check=True)
    unpacked = tmp_path / archive.name.removesuffix(".tar.gz")

    wheel = build(_WHEEL, unpacked, tmp_path / "compiled")
    assert "-cp314-abi3-linux_" in wheel.name
    assert compiled_in(wheel) == {source.stem for source in SOURCES}

    wheel = build(_WHEEL, unpacked, tmp_path / "pure", compiler="false")
    assert wheel.name.endswith("-py3-none-any.whl")
    assert compiled_in(wheel) == set()


def compiled_in(wheel: Path) -> set[str]:
    """The names of its compiled modules."""
    with zipfile.ZipFile(wheel) as packed:
        names = [Path(name).name for name in packed.namelist()]
    assert not [name for name in names if name.endswith((".c", ".h"))]
    return {name.partition(".")[0] for name in names if name.endswith(".so")}


@pytest.mark.long
def test_a_compiler_that_knows_c23_only_as_a_draft_compiles_the_modules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Debian 12's own GCC is such a compiler, and pip would hide the warning about its failure."""
    compiler = tmp_path / "cc"
    system = shutil.which("gcc-12") or shutil.which("cc")
    compiler.write_text(f'#!/bin/sh\ncase "$*" in *-std=c23*) exit 1; esac\nexec {system} "$@"\n')
    compiler.chmod(0o755)
    monkeypatch.setenv("CC", str(compiler))
    for source in SOURCES:
        subprocess.run(hatch_build.command(source, tmp_path / "made.so"), check=True)
