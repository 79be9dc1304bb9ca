"""``ciphermq service install``: units that systemd itself accepts."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from support.queues.deployment import make_deployment
from support.user.systemd import USER, verified

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    """A directory in /tmp, whatever TMPDIR says: a unit depends on where its files are."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        yield Path(name)


def test_install_writes_a_brokers_unit(tmp_path: Path, capsys: Capture) -> None:
    deployment = make_deployment(tmp_path / "d", ["alice"])
    config = deployment.home / "server" / "config.toml"
    words = ["service", "install", "--config", str(config), "--user", USER]
    assert run([*words, "--directory", str(tmp_path)]) == 0
    said = capsys.readouterr().out
    assert f"{tmp_path}/ciphermq.service" in said
    assert f"  chown -R {USER}: {config.parent}\n" in said
    assert "useradd" not in said
    unit = verified(tmp_path / "ciphermq.service")
    assert unit["ExecStart"].endswith(f"/ciphermq server --config {config}")
    assert unit["ReadWritePaths"] == str(config.parent)
    assert "PrivateTmp" not in unit  # the deployment is there
    assert run([*words, "--print"]) == 0
    assert capsys.readouterr().out == (tmp_path / "ciphermq.service").read_text()


def test_directories_elsewhere_are_made(tmp_path: Path, capsys: Capture) -> None:
    config = make_deployment(tmp_path / "d", ["alice"]).home / "server" / "config.toml"
    config.write_text(
        f'storage.directory = "{tmp_path}/lib"\nlogging.directory = "{tmp_path}/log"\n'
    )
    words = ["service", "install", "--config", str(config), "--user", USER]
    assert run([*words, "--directory", str(tmp_path)]) == 0
    steps = capsys.readouterr().out.splitlines()[2:4]
    assert steps == [
        f"  install -d -m 700 -o {USER} {tmp_path}/lib {tmp_path}/log",
        f"  chown -R {USER}: {config.parent}",
    ]
    (tmp_path / "lib").mkdir()
    (tmp_path / "log").mkdir()
    assert run([*words, "--directory", str(tmp_path)]) == 0
    assert capsys.readouterr().out.splitlines()[2] == (
        f"  chown -R {USER}: {config.parent} {tmp_path}/lib"
    )
    unit = verified(tmp_path / "ciphermq.service")
    assert unit["ReadWritePaths"] == f"{config.parent} {tmp_path}/lib {tmp_path}/log"


def test_paths_are_not_read_as_anything_else(tmp_path: Path, capsys: Capture) -> None:
    made = make_deployment(tmp_path / "d", ["alice"])
    home = tmp_path / 'my "queue" 100% $HOME; é'
    shutil.move(made.home, home)
    config = home / "server" / "config.toml"
    words = ["--config", str(config), "--user", USER, "--directory", str(tmp_path)]
    assert run(["service", "install", *words]) == 0
    escaped = str(config).replace("%", "%%").replace('"', '\\"')
    unit = verified(tmp_path / "ciphermq.service")
    assert unit["ExecStart"].endswith(f' "{escaped.replace("$", "$$")}"')
    assert unit["ReadWritePaths"] == f'"{escaped.removesuffix("/config.toml")}"'


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ([], "--config"),
        (["proxy", "--user", "a b"], "--user 'a b'"),
        (["proxy", "--name", "a\nExecStart=b"], "--name"),
        (["--config", "/no/such.toml"], "/no/such.toml"),
    ],
)
def test_install_refuses_wrong_arguments_with_the_reason(
    capsys: Capture, words: list[str], said: str
) -> None:
    assert run(["service", "install", *words]) == 2
    assert said in capsys.readouterr().err
