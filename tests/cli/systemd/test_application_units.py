"""``ciphermq service install MODULE``: the unit of an application's own service."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from support.queues.deployment import make_deployment
from support.user.systemd import USER, environment_of, verified

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")


@pytest.fixture
def top(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A directory that every user can enter, with a deployment and the application's directory."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        top = Path(name)
        top.chmod(0o755)
        make_deployment(top, ["billing", "shop"]).home.rename(top / "home")
        (top / "app/src/shop").mkdir(parents=True)
        for module in ("billing.py", "worker.py", "admin.py", "src/shop/__init__.py"):
            (top / "app" / module).write_text("raise SystemExit('root has imported this module')")
        monkeypatch.chdir(top / "app")
        monkeypatch.setenv("CIPHERMQ_HOME", str(top / "home"))
        monkeypatch.setenv("XDG_CONFIG_HOME", str(top / "config"))
        yield top


def install(top: Path, words: str, user: str | None = USER) -> int:
    as_user = ["--user", user] if user else []
    return run(["service", "install", *words.split(), *as_user, "--directory", str(top)])


@pytest.mark.parametrize(
    ("words", "client"),
    [
        ("billing", "billing"),
        ("billing:service", "billing"),
        ("billing.py", "billing"),
        ("shop.messages:orders", "shop"),
    ],
)
def test_the_unit_runs_the_service_here_with_its_identity(
    top: Path, capsys: Capture, words: str, client: str
) -> None:
    assert install(top, words) == 0
    identity, file = top / "home/identities" / client, top / f"ciphermq-{client}.service"
    unit = verified(file)
    assert shlex.split(unit["ExecStart"])[1:3] == ["run", words.split(maxsplit=1)[0]]
    assert (unit["User"], unit["WorkingDirectory"]) == (USER, str(top / "app"))
    assert environment_of(file)["CIPHERMQ_IDENTITY"] == str(identity)
    assert f"  chown -R {USER}: {identity}\n" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ("brokr", "broker, proxy or renewal"),
        ("missing.py", "missing.py"),
        ("worker", "CIPHERMQ_IDENTITY"),
        ("admin", "administrator"),
        ("billing --config config.toml", "--config"),
        ("billing --url nonsense://", "nonsense"),
        ("billing renewal", "renewal"),
        ("billing shop --name both", "--name"),
        ("billing:orders billing:refunds", "ciphermq-billing"),
    ],
)
def test_a_mistake_writes_no_unit(top: Path, capsys: Capture, words: str, named: str) -> None:
    assert install(top, words) == 2
    assert named in capsys.readouterr().err
    assert not list(top.glob("*.service"))


def test_the_variable_names_an_identity_but_never_the_administrators(
    top: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CIPHERMQ_IDENTITY", str(top / "home/admin"))
    assert install(top, "worker") == 2
    assert "administrator" in capsys.readouterr().err
    monkeypatch.setenv("CIPHERMQ_IDENTITY", "shop")
    assert install(top, "worker") == 0
    (file,) = top.glob("*.service")
    assert file.name == "ciphermq-shop.service"
    assert environment_of(file)["CIPHERMQ_IDENTITY"] == str(top / "home/identities/shop")


@pytest.mark.parametrize("first", ["worker", "worker:orders", "my jobs/100%.py"])
def test_a_forgotten_variable_does_not_replace_another_services_unit(
    top: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    (top / "app/my jobs").mkdir()
    (top / "app/my jobs/100%.py").touch()
    monkeypatch.setenv("CIPHERMQ_IDENTITY", "shop")
    for _ in range(2):  # the same service can be installed again
        assert run(["service", "install", first, "--user", USER, "--directory", str(top)]) == 0
    file = top / "ciphermq-shop.service"
    before = file.read_text()
    assert install(top, "billing") == 2
    assert "--name ciphermq-shop" in capsys.readouterr().err
    assert file.read_text() == before
    assert install(top, "billing --name ciphermq-shop") == 0
    assert " run billing\n" in file.read_text()


def test_a_broker_without_a_config_names_the_file_in_the_given_home(
    top: Path, capsys: Capture
) -> None:
    home = top / "home"
    assert install(top, f"broker --home {home}") == 2
    assert f"--config {home}/server/config.toml" in capsys.readouterr().err


def test_a_directory_with_special_characters_stays_a_path(
    top: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(shutil.move(top / "app", top / "my app 100% é"))
    assert install(top, "billing") == 0
    assert verified(top / "ciphermq-billing.service")["WorkingDirectory"].endswith("100%% é")


@pytest.mark.long
def test_an_encrypted_identity_needs_the_right_passphrase(top: Path, capsys: Capture) -> None:
    (top / "right").write_text("a long random line\n")
    (top / "wrong").write_text("another line\n")
    home = f"--home {top}/other"
    assert run(["init", f"{top}/other", "--no-passphrase"]) == 0
    assert run(f"identity add billing {home} --identity-passphrase-file {top}/right".split()) == 0
    assert install(top, f"billing {home}") == 2
    assert "--passphrase-file" in capsys.readouterr().err
    assert install(top, f"billing {home} --passphrase-file {top}/wrong") == 2
    assert install(top, f"billing {home} --passphrase-file {top}/right") == 0
    assert verified(top / "ciphermq-billing.service")["LoadCredential"].endswith(f":{top}/right")


def test_a_mounted_identity_keeps_its_state_directory(
    top: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run(["keys", "schedule", "--all"]) == 0
    assert run(["identity", "mount", "billing", "identity", "--state", "state"]) == 0
    monkeypatch.setenv("CIPHERMQ_STATE_HOME", "state")
    monkeypatch.setenv("CIPHERMQ_IDENTITY", "identity")
    assert install(top, "billing") == 0
    file = top / "ciphermq-billing.service"
    assert verified(file)["ReadWritePaths"] == f"{top}/app/state"
    assert environment_of(file)["CIPHERMQ_STATE_HOME"] == f"{top}/app/state"
    assert "CIPHERMQ_HOME" not in environment_of(file), "its `billing` would win over the mount"
    assert f"{top}/app/state\n" in capsys.readouterr().out


@as_root
def test_a_service_runs_as_the_owner_of_its_directory_unless_that_is_root(
    top: Path, capsys: Capture
) -> None:
    assert install(top, "billing", user=None) == 2
    assert "--user" in capsys.readouterr().err
    assert install(top, "billing", user="daemon") == 0
    assert f"daemon can't write to {top}/app" in capsys.readouterr().err
    shutil.chown(top / "app", "daemon")
    assert install(top, "billing", user=None) == 0
    assert "can't write" not in capsys.readouterr().err
    assert verified(top / "ciphermq-billing.service")["User"] == "daemon"


def run_printed_steps(capsys: Capture) -> None:
    for step in capsys.readouterr().out.splitlines():
        if step.startswith(("  chown", "  chmod")):
            subprocess.run(shlex.split(step), check=True)


def can_read(user: str, path: Path) -> bool:
    command = ["test", "-r", str(path)]
    done = subprocess.run(command, user=user, group=65534, extra_groups=[], cwd="/", check=False)
    return done.returncode == 0


@pytest.mark.long
@as_root
def test_on_one_server_each_user_reads_only_its_own_key(top: Path, capsys: Capture) -> None:
    keys = {
        "daemon": top / "home/server/server.key",
        "nobody": top / "home/identities/billing/key.pem",
        "bin": top / "home/identities/shop/key.pem",
        "root": top / "home/ca/ca.key",
    }
    config = top / "home/server/config.toml"
    programs = {"daemon": f"--config {config}", "nobody": "billing"}
    for user, words in (programs | {"bin": "shop"}).items():
        assert install(top, words, user) == 0
        run_printed_steps(capsys)
    for user in ("daemon", "nobody", "bin"):
        assert [owner for owner, key in keys.items() if can_read(user, key)] == [user]
        assert can_read(user, top / "home"), "the command line refuses an unreadable CIPHERMQ_HOME"
    assert install(top, "billing", user="daemon") == 0
    assert "daemon is the broker's user" in capsys.readouterr().err


@as_root
def test_a_deployment_with_a_readable_file_stays_closed(top: Path, capsys: Capture) -> None:
    (secret := top / "home/ca.passphrase").write_text("a long random line\n")
    secret.chmod(0o644)
    assert install(top, "billing", user="nobody") == 0
    run_printed_steps(capsys)
    assert not can_read("nobody", secret)
    assert install(top, "billing", user="nobody") == 0
    assert str(secret) in capsys.readouterr().err
