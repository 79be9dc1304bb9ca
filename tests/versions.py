"""Runs tests with other versions than those in ``.venv``: each in an environment of its own there.

    python tests/versions.py short              a selection: the newest and the lowest versions
    python tests/versions.py pythons WORDS…     pytest with these words, on every other Python
    python tests/versions.py lowest WORDS…      … with the lowest versions pyproject.toml allows
    python tests/versions.py postgres WORDS…    … on the oldest and the newest PostgreSQL
    python tests/versions.py newest WORDS…      the soak, and a selection, on the newest versions
    python tests/versions.py oldest WORDS…      the suite, with the oldest versions of everything
    python tests/versions.py between WORDS…     the everyday tests, on the Pythons between those two
    python tests/versions.py requirements LOCK  what requirements/LOCK.txt is locked from

An interpreter counts when it is on the PATH as ``python3.13`` and the like, or pyenv has it. The
runs of a release (`newest`, `oldest` and `between`) install any missing one from conda-forge.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
LOCKS = ROOT / "requirements"
ENVIRONMENTS = ROOT / ".venv" / "versions"
PROJECT = ROOT / "pyproject.toml"
INTERRUPTED = 2  # pytest's status after Ctrl-C
OLDEST = 11
NEWEST = 14
PARALLEL = ("--numprocesses", "auto", "--dist", "worksteal")
LINTERS = ("import-linter", "mypy", "ruff")
# Only benchmarks use these, and PGQueuer needs a newer uvloop than our lower bound.
PEERS = ("huey", "pgqueuer", "procrastinate")
# Applications bring these themselves, so only the extra `dev` names their lowest versions.
FRAMEWORKS = (
    "alembic",
    "click",
    "django",
    "flask",
    "kombu",
    "psycopg-pool",
    "sentry-sdk",
    "sqlalchemy",
)

POSTGRES = (14, 18)  # as docs/services/postgresql.md says; Django refuses older ones
DATABASE_TESTS = (
    "tests/database",
    "tests/client/inbox/test_postgres_inbox.py",
    "tests/django",
    "tests/server/catalog",
    "tests/service",
)

# The tests that depend most on the interpreter and the dependencies, and take a few seconds.
SHORT = (
    "tests/crypto/pki",
    "tests/protocol/cmq2/test_cmq2_codec.py",
    "tests/protocol/cmq2/test_cmq2_machine.py",
    "tests/transport/test_tls_refusals.py",
    "tests/transport/test_frame_connection.py::test_an_urgent_frame_is_dropped_while_the_socket_closes",
    "tests/server/catalog/test_sqlite_catalog.py",
    "tests/server/catalog/test_at_rest_key.py",
    "tests/cli/common/test_errors.py",
    "tests/cli/common/test_help_pages.py",
    "tests/cli/messages/test_send_receive.py::TestEnds",
    "tests/server/settings/test_server_settings.py",
    "tests/service/typed/test_service_payloads.py",
    "tests/service/orm/test_service_alembic.py::test_autogenerate_leaves_our_tables_in_another_schema",
    "tests/service/runner/test_service_error_tracker.py::test_no_integration_uploads_a_payload[plain]",
    "tests/database/test_database_drivers.py",
    "tests/django/test_django_inline.py::test_a_projects_tests_pass[sqlite-runner.Own-2-spawn]",
    "tests/project/test_private_names.py",
    "tests/project/test_versions.py",
    # Forked commands and virtual time use private parts of `subprocess` and `asyncio`.
    "tests/project/test_suite.py::test_a_forked_command_behaves_like_a_started_one",
    "tests/client/receiving/test_ack_timeouts.py::test_timed_out_deliveries_are_forgotten",
)


class ReleaseRun(NamedTuple):
    """One pytest run of a release. Each run covers several of the supported versions at once."""

    python: str
    lowest: bool = False
    """Whether the dependencies have their lowest versions, instead of the locked ones."""
    postgres: int | None = None
    """PostgreSQL's version, or None for the installed one."""
    soak: bool = False
    newest_packages: bool = False
    """Whether Django, Typer and `cryptography` have the versions that a new installation gets."""
    words: tuple[str, ...] = ()


# A release must not pass because a missing program or a shallow clone has skipped its tests.
NO_SKIPS = {"CI": "true", "TOOLS_REQUIRED": "1"}
RELEASE_RUNS = {
    "newest": [
        ReleaseRun(f"3.{NEWEST}", postgres=POSTGRES[-1], soak=True),
        # The soak also runs earlier releases, which require an older Typer.
        ReleaseRun(
            f"3.{NEWEST}",
            newest_packages=True,
            words=("-o", "testpaths=tests/cli tests/crypto tests/django"),
        ),
    ],
    "oldest": [ReleaseRun(f"3.{OLDEST}", lowest=True, postgres=POSTGRES[0])],
    "between": [
        ReleaseRun(f"3.{minor}", words=("-m", "not extended"))
        for minor in range(OLDEST + 1, NEWEST)
    ],
}


def name_of(requirement: str) -> str:
    return re.split(r"[^\w.-]", requirement)[0]


def users_requirements() -> list[str]:
    """The dependencies, with those of the extras that users install."""
    project = tomllib.loads(PROJECT.read_text())["project"]
    extras = project["optional-dependencies"]
    optional = [each for name in extras if name not in ("dev", "site") for each in extras[name]]
    return project["dependencies"] + optional


def requirements(lock: str) -> list[str]:
    """What the lock `build`, `site`, `windows` or `lowest` is made from."""
    settings = tomllib.loads(PROJECT.read_text())
    extras = settings["project"]["optional-dependencies"]
    if lock == "build":
        return [*settings["build-system"]["requires"], "editables"]  # for `pip install --editable`
    if lock == "site":
        return extras["site"]
    tools = [each for each in extras["dev"] if name_of(each) not in LINTERS + PEERS]
    if lock == "windows":
        return [*requirements("build"), *users_requirements(), *tools, "uvicorn"]
    lowered = users_requirements() + [each for each in tools if name_of(each) in FRAMEWORKS]
    return [re.sub(r">=([\d.]+).*", r"==\1", each) for each in lowered] + tools


def interpreters() -> dict[str, str]:
    """The Pythons that this machine has beside the one that runs here, by version."""
    found = {}
    for minor in range(OLDEST, NEWEST + 1):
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


def required_interpreter(version: str) -> str:
    """Return the path of that Python. If this machine lacks it, install it from conda-forge."""
    if version == f"3.{sys.version_info.minor}":
        return sys.executable
    if path := _interpreter(version):
        return path
    prefix = ENVIRONMENTS / f"conda-{version}"
    python = prefix / "bin" / "python"
    if not python.exists():
        _install_from_conda_forge(f"python={version}", prefix)
    return str(python)


def _install_from_conda_forge(package: str, prefix: Path) -> None:
    if not shutil.which("micromamba"):
        sys.exit(f"{package} comes from conda-forge: install micromamba")
    create = ["micromamba", "create", "--yes", "--quiet", "--channel", "conda-forge"]
    subprocess.run([*create, "--prefix", prefix, package], check=True)


@contextmanager
def installed_postgres(version: int) -> Iterator[dict[str, str]]:
    """Install that PostgreSQL for the block, and yield the variables that make tests use it."""
    # Root runs the server as the user `postgres`, who may not be able to enter the repository.
    with tempfile.TemporaryDirectory(prefix="ciphermq-versions-") as directory:
        Path(directory).chmod(0o755)
        prefix = Path(directory, "postgres")
        _install_from_conda_forge(f"postgresql={version}", prefix)
        banner = subprocess.check_output([prefix / "bin" / "postgres", "--version"], text=True)
        assert f" {version}." in banner, banner
        print(banner, end="", flush=True)
        yield {"TESTED_POSTGRES": str(prefix)}


def environment(name: str, interpreter: str, locks: tuple[str, ...]) -> Path:
    """The Python of an environment that has what `locks` say, made if it isn't there."""
    directory = ENVIRONMENTS / name
    python, stamp = directory / "bin" / "python", directory / "installed"
    files = [LOCKS / f"{lock}.txt" for lock in locks]
    made_of = [interpreter.encode(), *(path.read_bytes() for path in (PROJECT, *files))]
    digest = hashlib.sha256(b"\0".join(made_of)).hexdigest()
    if stamp.exists() and stamp.read_text() == digest:
        return python
    subprocess.run([interpreter, "-m", "venv", "--clear", directory], check=True)
    pip = [python, "-m", "pip", "--disable-pip-version-check", "--quiet", "install", "--no-compile"]
    subprocess.run([*pip, "--require-hashes", "-r", LOCKS / "pip.txt"], check=True)  # it is faster
    for path in files:  # one at a time, because a later lock may replace an earlier one's version
        subprocess.run([*pip, "--require-hashes", "--no-deps", "-r", path], check=True)
    subprocess.run([*pip, "--no-deps", "--no-build-isolation", "--editable", ROOT], check=True)
    stamp.write_text(digest)
    return python


def run(
    name: str,
    interpreter: str,
    words: list[str],
    *,
    quietly: bool = False,
    more_locks: tuple[str, ...] = (),
    variables: dict[str, str] | None = None,
) -> int:
    """Run pytest in the environment `name`, and return its status."""
    locks = ("build", "lowest") if name == "lowest" else ("build", "run", "dev")
    python = environment(name, interpreter, locks + more_locks)
    banner = subprocess.check_output([python, "--version"], text=True)
    assert name == "lowest" or f" {name}." in banner, banner
    cache = ("-o", f"cache_dir={python.parent.parent}/pytest")
    output = subprocess.PIPE if quietly else None
    command = [python, "-m", "pytest", *cache, *words]
    env = os.environ | (variables or {})
    with subprocess.Popen(command, cwd=ROOT, text=True, stdout=output, env=env) as process:
        said = _wait(process)
    if quietly:
        lines = said.splitlines()
        print(f"{name}: {lines[-1] if lines else 'nothing was run'}", flush=True)
        if process.returncode:
            print(said, flush=True)
    return process.returncode


def run_on_postgres(*words: str) -> int:
    """Run pytest with each of `POSTGRES`: the database tests, unless `words` name other files."""
    command = [sys.executable, "-m", "pytest", "-o", f"testpaths={' '.join(DATABASE_TESTS)}"]
    command += [*PARALLEL, *words]
    status = 0
    for version in POSTGRES:
        with installed_postgres(version) as variables:
            env = os.environ | variables
            with subprocess.Popen(command, cwd=ROOT, text=True, env=env) as process:
                _wait(process)
        status = status or process.returncode
        if process.returncode == INTERRUPTED:
            break
    return status


def run_for_release(runs: list[ReleaseRun], *words: str) -> int:
    """Carry out `runs`, also after one of them has failed, and return the worst status."""
    status = 0
    for each in runs:
        versions = "lowest" if each.lowest else "newest" if each.newest_packages else "locked"
        print(f"--- Python {each.python}, {versions} versions", flush=True)
        interpreter = required_interpreter(each.python)
        timeout = ("--timeout", "580") if each.soak else ()  # as in `make soak`
        with installed_postgres(each.postgres) if each.postgres else nullcontext({}) as variables:
            ended = run(
                "lowest" if each.lowest else each.python,
                interpreter,
                [*PARALLEL, *timeout, *each.words, *words],
                more_locks=("site",) * each.soak + ("newest",) * each.newest_packages,
                variables=variables | NO_SKIPS | {"LONG_TESTS": "1" if each.soak else ""},
            )
        status = max(status, ended)
        if ended == INTERRUPTED:
            break
    return status


def _wait(process: subprocess.Popen[str]) -> str:
    """Return the process's output. After Ctrl-C, keep waiting: pytest must stop what it started."""
    while True:
        try:
            return process.communicate()[0] or ""
        except KeyboardInterrupt:
            continue


def main(what: str, *words: str) -> int:
    """Do what the module's text says."""
    if what == "requirements":
        print("\n".join(requirements(*words)))
        return 0
    if what == "postgres":
        return run_on_postgres(*words)
    if what in RELEASE_RUNS:
        return run_for_release(RELEASE_RUNS[what], *words)
    others = interpreters()
    if what != "lowest" and not others:
        print("No other Python from 3.11 on is on this machine: its tests are skipped", flush=True)
    if what == "short":
        runs = {**dict(list(others.items())[-1:]), "lowest": sys.executable}
        with ThreadPoolExecutor() as pool:
            ended = [
                pool.submit(
                    run,
                    name,
                    path,
                    ["--quiet", *SHORT],
                    quietly=True,
                    more_locks=() if name == "lowest" else ("newest",),
                )
                for name, path in runs.items()
            ]
        return max(each.result() for each in ended)
    runs = {"lowest": sys.executable} if what == "lowest" else others
    everything = [*PARALLEL, *words]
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
