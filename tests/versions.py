"""Runs tests with other versions than those in ``.venv``: each in an environment of its own there.

    python tests/versions.py short           a selection: the newest other Python, lowest versions
    python tests/versions.py pythons WORDS…  pytest with these words, on every other Python
    python tests/versions.py lowest WORDS…   … with the lowest versions pyproject.toml allows
    python tests/versions.py requirements    what requirements/lowest.txt is locked from

An interpreter counts when it is on the PATH as ``python3.13`` and the like, or pyenv has it.
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LOCKS = ROOT / "requirements"
PROJECT = ROOT / "pyproject.toml"
INTERRUPTED = 2  # pytest's status after Ctrl-C
NEWEST = 14
LINTERS = ("import-linter", "mypy", "ruff")
PEERS = ("pgqueuer",)  # it needs a newer uvloop than the lowest

# What meets the interpreter and the dependencies most, and takes a few seconds.
SHORT = (
    "tests/crypto/pki",
    "tests/protocol/cmq2/test_cmq2_codec.py",
    "tests/protocol/cmq2/test_cmq2_machine.py",
    "tests/transport/test_tls_refusals.py",
    "tests/server/catalog/test_sqlite_catalog.py",
    "tests/server/catalog/test_at_rest_key.py",
    "tests/cli/test_errors.py",
    # Forked commands and virtual time use private parts of `subprocess` and `asyncio`.
    "tests/project/test_suite.py::test_a_forked_command_behaves_like_a_started_one",
    "tests/client/test_ack_timeouts.py::test_timed_out_deliveries_are_forgotten",
)


def lowest() -> list[str]:
    """The lower bound of each dependency, exactly, and what the tests need besides."""
    project = tomllib.loads(PROJECT.read_text())["project"]
    exact = [re.sub(r">=([\d.]+).*", r"==\1", each) for each in project["dependencies"]]
    tools = project["optional-dependencies"]["dev"]
    return exact + [each for each in tools if not each.startswith(LINTERS + PEERS)]


def interpreters() -> dict[str, str]:
    """The Pythons that this machine has beside the one that runs here, by version."""
    found = {}
    for minor in range(11, NEWEST + 1):
        version = f"3.{minor}"
        path = _interpreter(version)
        if path and minor != sys.version_info.minor:
            found[version] = path
    return found


def _interpreter(version: str) -> str | None:
    probe = [f"python{version}", "-c", "import ensurepip, sqlite3, ssl, sys; print(sys.executable)"]
    for environment in ({}, {"PYENV_VERSION": _in_pyenv(version)}):
        try:
            said = subprocess.run(
                probe, capture_output=True, text=True, env={**os.environ, **environment}
            )
        except OSError:
            return None
        if said.returncode == 0:
            return said.stdout.strip()
    return None


def _in_pyenv(version: str) -> str:
    """The newest release of `version` that pyenv has; its commands run only when it is named."""
    try:
        said = subprocess.run(["pyenv", "versions", "--bare"], capture_output=True, text=True)
    except OSError:
        return ""
    releases = re.findall(rf"^{re.escape(version)}\.\d+$", said.stdout, re.MULTILINE)
    return max(releases, key=lambda each: int(each.rpartition(".")[2]), default="")


def environment(name: str, interpreter: str, locks: tuple[str, ...]) -> Path:
    """The Python of an environment that has what `locks` say, made if it isn't there."""
    directory = ROOT / ".venv" / "versions" / name
    python, stamp = directory / "bin" / "python", directory / "installed"
    files = [LOCKS / f"{lock}.txt" for lock in locks]
    made_of = [interpreter.encode(), *(path.read_bytes() for path in (PROJECT, *files))]
    digest = hashlib.sha256(b"\0".join(made_of)).hexdigest()
    if stamp.exists() and stamp.read_text() == digest:
        return python
    subprocess.run([interpreter, "-m", "venv", "--clear", directory], check=True)
    pip = [python, "-m", "pip", "--disable-pip-version-check", "--quiet", "install", "--no-compile"]
    wanted = [word for path in files for word in ("-r", path)]
    subprocess.run([*pip, "--require-hashes", *wanted], check=True)
    subprocess.run([*pip, "--no-deps", "--no-build-isolation", "--editable", ROOT], check=True)
    stamp.write_text(digest)
    return python


def run(name: str, interpreter: str, words: list[str], *, quietly: bool = False) -> int:
    """Run pytest in that environment; its status."""
    locks = ("build", "lowest") if name == "lowest" else ("build", "run", "dev")
    python = environment(name, interpreter, locks)
    cache = ("-o", f"cache_dir={python.parent.parent}/pytest")
    output = subprocess.PIPE if quietly else None
    command = [python, "-m", "pytest", *cache, *words]
    with subprocess.Popen(command, cwd=ROOT, text=True, stdout=output) as process:
        said = _wait(process)
    if quietly:
        lines = said.splitlines()
        print(f"{name}: {lines[-1] if lines else 'nothing was run'}", flush=True)
        if process.returncode:
            print(said, flush=True)
    return process.returncode


def _wait(process: subprocess.Popen[str]) -> str:
    """What it says until its end. Ctrl-C reaches it too, and it must end what its tests started."""
    while True:
        try:
            return process.communicate()[0] or ""
        except KeyboardInterrupt:
            continue


def main(what: str, *words: str) -> int:
    """Do what the module's text says."""
    if what == "requirements":
        print("\n".join(lowest()))
        return 0
    others = interpreters()
    if what != "lowest" and not others:
        print("No other Python from 3.11 on is on this machine: its tests are skipped", flush=True)
    if what == "short":
        runs = {**dict(list(others.items())[-1:]), "lowest": sys.executable}
        with ThreadPoolExecutor() as pool:
            ended = [
                pool.submit(run, name, path, ["--quiet", *SHORT], quietly=True)
                for name, path in runs.items()
            ]
        return max(each.result() for each in ended)
    runs = {"lowest": sys.executable} if what == "lowest" else others
    everything = ["--numprocesses", "auto", "--dist", "worksteal", *words]
    status = 0
    for name, path in runs.items():
        print(f"--- {name}", flush=True)
        ended = run(name, path, everything)
        status = max(status, ended)
        if ended == INTERRUPTED:
            break
    return status


if __name__ == "__main__":
    sys.exit(main(*(sys.argv[1:] or ["short"])))
