"""An import that is killed leaves no private keys in a hidden directory."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ciphermq._common import disk
from ciphermq.cli.main import run
from ciphermq.errors import IdentityNotFound
from ciphermq.identity import enrol, lookup
from support.queues.clients import deployment, template
from support.queues.deployment import Deployment

pytestmark = pytest.mark.extended

__all__ = ["deployment", "template"]

# The signal comes when all files are written, and before their directory gets its name.
KILLED = """
import os, sys
from ciphermq.cli.main import run
from ciphermq.identity import enrol
check = enrol._check_certificate
enrol._check_certificate = lambda *given: os.kill(os.getpid(), int(sys.argv[1])) or check(*given)
run(sys.argv[2:])
"""


def importing(deployment: Deployment, name: str, parent: Path) -> list[str]:
    file = deployment.home / f"{name}.identity"
    file.write_bytes(enrol.export(deployment.identity(name)))
    return ["identity", "import", str(file), "--to", str(parent / name)]


def kill(words: list[str], number: int) -> None:
    done = subprocess.run([sys.executable, "-c", KILLED, str(number), *words], check=False)
    assert done.returncode == -number


def names(parent: Path) -> list[str]:
    return sorted(path.name for path in parent.iterdir())


def test_sigterm_waits_for_the_import(deployment: Deployment, tmp_path: Path) -> None:
    kill(importing(deployment, "alice", tmp_path / "here"), signal.SIGTERM)
    assert names(tmp_path / "here") == ["alice"]


def test_what_sigkill_leaves_goes_with_the_next_import(
    deployment: Deployment, tmp_path: Path
) -> None:
    parent = tmp_path / "home" / "identities"
    kill(importing(deployment, "alice", parent), signal.SIGKILL)
    assert list(parent.glob(".*/key.pem"))
    assert run(importing(deployment, "bob", parent)) == 0
    assert names(parent) == ["bob"]


@pytest.mark.parametrize("by_path", [False, True])
def test_looking_for_the_identity_deletes_what_was_left(tmp_path: Path, by_path: bool) -> None:
    parent = tmp_path / ("elsewhere" if by_path else "identities")
    (left := parent / f".lost.ciphermq-incomplete.{'a' * 16}").mkdir(parents=True)
    (left / "key.pem").touch()
    with disk.new_directory(tmp_path / "other" / "identities" / "new") as under_way:
        (under_way / "identity.toml").touch()
        assert under_way not in lookup.known(tmp_path / "other")
    with pytest.raises(IdentityNotFound):
        lookup.find(str(parent / "lost") if by_path else "lost", tmp_path)
    assert names(parent) == []


def test_only_abandoned_directories_of_ours_are_deleted(tmp_path: Path) -> None:
    foreign, of_a_release = f".other.{'a' * 16}", f".second.{'a' * 16}"
    for name in (foreign, of_a_release):
        (tmp_path / name).mkdir()
        (tmp_path / name / "key.pem").touch()
    with disk.new_directory(tmp_path / "first") as under_way:
        (under_way / "key.pem").touch()
        with disk.new_directory(tmp_path / "second"):
            pass
    assert names(tmp_path) == [foreign, "first", "second"]
    assert names(tmp_path / "first") == ["key.pem"]
