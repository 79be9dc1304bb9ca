"""`ciphermq identity passphrase` and `ciphermq ca passphrase`."""

from __future__ import annotations

import errno
import os
import shlex
import stat
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from ciphermq._common import disk
from ciphermq.cli.main import run
from ciphermq.crypto import fips
from ciphermq.crypto.keystore import passphrase
from ciphermq.crypto.pki import keyfile
from ciphermq.crypto.pki.authority import Authority
from ciphermq.deployment import make
from ciphermq.errors import PassphraseError
from ciphermq.identity.identity import Identity
from cli.stored import run_json
from support.queues.deployment import Deployment, make_deployment, now_ms
from support.user.pages import DOCS, blocks
from support.user.terminal import Terminal
from support.waiting import TIMEOUT

Capture = pytest.CaptureFixture[str]
FILES = ["--passphrase-file", "old", "--new-passphrase-file", "new"]


class Holder(NamedTuple):
    """An identity or a CA, whose passphrase is in the file ``old``."""

    command: list[str]
    file: Path
    load: Callable[[Path, str], object]

    def opens_with(self, phrase: str) -> bool:
        try:
            self.load(self.file.parent, phrase)
        except PassphraseError:
            return False
        return True

    def contents(self) -> dict[Path, bytes]:
        found = self.file.parent.rglob("*")
        return {each: each.read_bytes() for each in found if each.is_file() and each.stat().st_size}


@pytest.fixture
def holders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Holder]:
    monkeypatch.chdir(tmp_path)
    for name in ("CIPHERMQ_PASSPHRASE", "CIPHERMQ_HOME", "CIPHERMQ_IDENTITY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(passphrase.seal.__wrapped__, "__defaults__", (passphrase.CHEAP,))
    made = make(Path("ciphermq"), now_ms=now_ms(), passphrase="first", cost=passphrase.CHEAP)
    deployment = Deployment(made, None)
    deployment.authority = made.open_authority("first")
    billing = deployment.add("billing", passphrase="first")
    Path("old").write_text("first\n")
    Path("new").write_text("\ufeffsecond é\r\n")
    return {
        "identity": Holder(
            ["identity", "passphrase", "billing"], billing / "key.pass", Identity.load
        ),
        "ca": Holder(["ca", "passphrase"], made.ca / "ca.pass", Authority.open),
    }


@pytest.fixture(params=["identity", "ca"])
def holder(request: pytest.FixtureRequest, holders: dict[str, Holder]) -> Holder:
    return holders[request.param]


def test_only_the_passwords_file_changes(holder: Holder, capsys: Capture) -> None:
    holder.file.chmod(0o640)
    before = holder.contents()
    left_by_a_kill = holder.file.with_name(disk._temporary_name(holder.file).name)
    left_by_a_kill.write_bytes(holder.file.read_bytes())
    assert run([*holder.command, *FILES]) == 0
    after = holder.contents()
    assert {each for each in before | after if before.get(each) != after.get(each)} == {holder.file}
    assert stat.S_IMODE(holder.file.stat().st_mode) == 0o640
    assert holder.opens_with("second é")
    assert not holder.opens_with("first")
    said = capsys.readouterr().out
    assert ("renewal timer" if holder.command[0] == "ca" else "mount") in said
    assert all(words in said for words in ("old copy", "later", "stolen"))


def test_the_documented_commands_change_both_passphrases(holders: dict[str, Holder]) -> None:
    for name in ("old", "ca"):
        Path(f"{name}.passphrase").write_text("first")
    for name in ("new", "new-ca"):
        Path(f"{name}.passphrase").write_text("second")
    (block,) = blocks(DOCS / "security/secrets.md", "console", "Change a passphrase")
    for line in block.splitlines():
        assert run(shlex.split(line.removeprefix("$ ciphermq"))) == 0
    assert all(each.opens_with("second") for each in holders.values())


def test_the_environment_gives_only_the_current_passphrase(
    holder: Holder, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE_COMMAND", "cat old")
    assert run(holder.command) == 2
    assert "--new-passphrase-file" in capsys.readouterr().err
    status, changed = run_json(capsys, *holder.command, "--new-passphrase-file", "new")
    assert (status, Path(changed["file"]).name) == (0, holder.file.name)
    assert holder.opens_with("second é")


@pytest.mark.parametrize(
    ("old", "new"), [("wrong", "second"), ("first", ""), ("first", " \n"), ("first", " first ")]
)
def test_a_wrong_empty_or_unchanged_passphrase_changes_nothing(
    holder: Holder, old: str, new: str
) -> None:
    Path("old").write_text(old)
    Path("new").write_text(new)
    before = holder.contents()
    assert run([*holder.command, *FILES]) == 2
    assert holder.contents() == before


def test_a_failed_write_leaves_the_old_passphrase(
    holder: Holder, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    before = holder.contents()
    monkeypatch.setattr(disk.system, "sync", fail)
    assert run([*holder.command, *FILES]) != 0
    assert holder.contents() == before


@pytest.mark.parametrize("command", [["identity", "passphrase", "plain"], ["ca", "passphrase"]])
@pytest.mark.usefixtures("holders")
def test_no_encryption_is_added(tmp_path: Path, command: list[str]) -> None:
    home = make_deployment(tmp_path, ["plain"]).home
    assert run([*command, *FILES, "--home", str(home)]) == 2
    assert list(home.rglob("*.pass")) == []


def test_a_running_identity_still_makes_keys_that_the_new_passphrase_opens(
    holders: dict[str, Holder],
) -> None:
    holder = holders["identity"]
    running = Identity.load(holder.file.parent, "first")
    assert run([*holder.command, *FILES]) == 0
    running.rotate_key(now_ms())
    running.ssl_context()
    restarted = Identity.load(holder.file.parent, "second é")
    assert restarted.current_key.key_id == running.current_key.key_id


def test_a_file_of_fips_mode_opens_in_that_mode_after_a_change_outside_it(
    holders: dict[str, Holder], tmp_path: Path
) -> None:
    stored = keyfile.PasswordFile(tmp_path / "key.pass", "test", tmp_path / ".lock")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fips, "active", lambda: True)
        keyfile.write_password(stored.path, b"password", "first", "test", passphrase.CHEAP)
    stored.change_passphrase("first", "second")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fips, "active", lambda: True)
        assert stored.read("second") == b"password"


@pytest.mark.long
def test_both_passphrases_can_be_typed(holders: dict[str, Holder]) -> None:
    holder = holders["ca"]
    with Terminal(*holder.command, cwd=Path()) as terminal:
        for prompt, typed in (("Passphrase of", "first"), ("New", "second"), ("Repeat", "second")):
            terminal.expect(prompt)
            terminal.type(typed, hidden=True)
        assert terminal.wait() == 0
    assert holder.opens_with("second")


@pytest.mark.long
@pytest.mark.parametrize("kind", ["identity", "ca"])
def test_the_new_passphrase_may_come_through_a_pipe(holders: dict[str, Holder], kind: str) -> None:
    holder = holders[kind]
    words = [*holder.command, "--passphrase-file", "old", "--new-passphrase-file", "/dev/stdin"]
    done = subprocess.run(
        [sys.executable, "-m", "ciphermq", *words],
        input="second\n",
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert holder.opens_with("second")
