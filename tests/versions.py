"""Runs tests with another Python or PostgreSQL than the usual one.

    python tests/versions.py short WORDS…       a selection, on the other supported Python
    python tests/versions.py postgres WORDS…    database tests, on the oldest and newest PostgreSQL
    python tests/versions.py newest WORDS…      the soak, on the newest Python and PostgreSQL
    python tests/versions.py oldest WORDS…      the suite, on the oldest Python and PostgreSQL
    python tests/versions.py requirements LOCK  what requirements/LOCK.txt is locked from

The words go to pytest. Each Python gets an environment of its own in ``.venv``. A Python that is
neither on the PATH, as ``python3.15`` or the like, nor in pyenv is installed from conda-forge.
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
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LOCKS = ROOT / "requirements"
ENVIRONMENTS = ROOT / ".venv" / "versions"
PROJECT = ROOT / "pyproject.toml"
INTERRUPTED = 2  # pytest's status after Ctrl-C
PYTHONS = ("3.14", "3.15")
PARALLEL = ("--numprocesses", "auto", "--dist", "worksteal")
# Only `make lint` and the benchmarks use these, and neither runs on Windows.
LINUX_TOOLS = ("import-linter", "mypy", "ruff", "huey", "pgqueuer", "procrastinate")

POSTGRES = (15, 18)  # as docs/services/postgresql.md says; Django refuses older ones
DATABASE_TESTS = (
    "tests/database",
    "tests/client/inbox/test_postgres_inbox.py",
    "tests/django",
    "tests/server/catalog",
    "tests/service",
)

# The tests that depend most on the interpreter, and take a few seconds.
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

# A release must not pass because a missing program or a shallow clone has skipped its tests.
NO_SKIPS = {"CI": "true", "TOOLS_REQUIRED": "1"}
# Each run's Python, its PostgreSQL, and whether it is a soak.
RELEASE_RUNS = {
    "oldest": (PYTHONS[0], POSTGRES[0], False),
    "newest": (PYTHONS[-1], POSTGRES[-1], True),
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
    """What the lock `build`, `site` or `windows` is made from."""
    settings = tomllib.loads(PROJECT.read_text())
    extras = settings["project"]["optional-dependencies"]
    if lock == "build":
        return [*settings["build-system"]["requires"], "editables"]  # for `pip install --editable`
    if lock == "site":
        return extras["site"]
    tools = [each for each in extras["dev"] if name_of(each) not in LINUX_TOOLS]
    return [*requirements("build"), *users_requirements(), *tools, "uvicorn"]


def interpreter(version: str) -> str:
    """Return the path of that Python. If this machine lacks it, install it from conda-forge."""
    probe = [f"python{version}", "-c", "import ensurepip, sqlite3, ssl, sys; print(sys.executable)"]
    if shutil.which(probe[0]):
        # pyenv's commands run only when their version is selected.
        variables = os.environ | {"PYENV_VERSION": version}
        found = subprocess.run(probe, capture_output=True, text=True, env=variables)
        if found.returncode == 0:
            return found.stdout.strip()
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


def environment(version: str, *more_locks: str) -> Path:
    """Return the Python of an environment with the locked packages. Make it if it is outdated."""
    directory = ENVIRONMENTS / version
    python, stamp = directory / "bin" / "python", directory / "installed"
    base = interpreter(version)
    locks = [LOCKS / f"{lock}.txt" for lock in ("build", "run", "dev", *more_locks)]
    made_of = [base.encode(), *(path.read_bytes() for path in (PROJECT, *locks))]
    digest = hashlib.sha256(b"\0".join(made_of)).hexdigest()
    if not stamp.exists() or stamp.read_text() != digest:
        subprocess.run([base, "-m", "venv", "--clear", directory], check=True)
        pip = [python, "-m", "pip", "--disable-pip-version-check", "--quiet"]
        install = [*pip, "install", "--no-compile", "--no-deps"]
        subprocess.run([*install, "--require-hashes", *(f"-r{lock}" for lock in locks)], check=True)
        subprocess.run([*install, "--no-build-isolation", "--editable", ROOT], check=True)
        stamp.write_text(digest)
    banner = subprocess.check_output([python, "--version"], text=True)
    assert f" {version}." in banner, banner
    print(banner, end="", flush=True)
    return python


def run_pytest(python: Path, words: list[str], variables: dict[str, str]) -> int:
    """Run pytest with that Python, and return its status."""
    cache = ("-o", f"cache_dir={python.parent.parent}/pytest")
    command = [python, "-m", "pytest", *cache, *words]
    with subprocess.Popen(command, cwd=ROOT, env=os.environ | variables) as process:
        while True:
            try:
                return process.wait()
            except KeyboardInterrupt:
                continue  # pytest gets the Ctrl-C too, and must stop what it has started


def run_on_other_python(*words: str) -> int:
    """Run the tests in `SHORT` on the supported Python that doesn't run this script."""
    own = f"3.{sys.version_info.minor}"
    other = PYTHONS[0] if own == PYTHONS[-1] else PYTHONS[-1]
    return run_pytest(environment(other), ["--quiet", *PARALLEL, *SHORT, *words], {})


def run_on_postgres(*words: str) -> int:
    """Run pytest with each of `POSTGRES`: the database tests, unless `words` name other files."""
    arguments = ["-o", f"testpaths={' '.join(DATABASE_TESTS)}", *PARALLEL, *words]
    status = 0
    for version in POSTGRES:
        with installed_postgres(version) as variables:
            ended = run_pytest(Path(sys.executable), arguments, variables)
        status = status or ended
        if ended == INTERRUPTED:
            break
    return status


def run_for_release(name: str, *words: str) -> int:
    """Carry out one of `RELEASE_RUNS`, and return its status."""
    version, postgres, is_soak = RELEASE_RUNS[name]
    python = environment(version, "site")
    timeout = ("--timeout", "580") if is_soak else ()  # as in `make soak`
    sizes = {"LONG_TESTS": "1" if is_soak else ""}
    with installed_postgres(postgres) as variables:
        return run_pytest(python, [*PARALLEL, *timeout, *words], variables | NO_SKIPS | sizes)


def main(what: str, *words: str) -> int:
    """Do what the module's docstring says."""
    match what:
        case "requirements":
            print("\n".join(requirements(*words)))
            return 0
        case "short":
            return run_on_other_python(*words)
        case "postgres":
            return run_on_postgres(*words)
        case "oldest" | "newest":
            return run_for_release(what, *words)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    sys.exit(main(*(sys.argv[1:] or ["short"])))
