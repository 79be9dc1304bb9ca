"""The commands that make a directory fill real mount points, as they do in a container."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from ciphermq.cli.dev.local_deployment import LocalDeployment
from ciphermq.cli.dev.log import MergedLog
from ciphermq.cli.main import run
from ciphermq.server.settings import load_server_settings
from ciphermq.testing.processes import free_port
from cli.stored import write_state

pytestmark = pytest.mark.extended

# All commands run in one process, because starting Python takes longer than most of them.
COMMANDS = """
import sys
from ciphermq.cli.main import run
for command in sys.argv[1:]:
    assert run(command.split()) == 0, command
"""

# Each volume is a bind mount, and the directory around them is read-only.
MOUNTING = """
mount --bind . .
cd "$PWD"
for volume in $VOLUMES; do mount --bind "$volume" "$volume"; done
mount -o remount,bind,ro .
exec "$@"
"""

FILLING = (
    "init home --no-passphrase",
    "identity add shop --home home --no-passphrase",
    "identity mount shop flat --home home",
    "identity export shop files/shop --home home --no-passphrase",
    "identity import files/shop --to imported",
    "identity request till files/till --to requested --no-passphrase",
    "backup source/server saved",
    "restore saved restored",
    "backup restored files/again",
)
VOLUMES = ("home", "flat", "files", "imported", "requested", "saved", "restored", "source")
INNER_VOLUMES = ("home/ca", "home/server", "home/identities/shop", "restored/data")


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """A directory with a broker to back up, in ``source``."""
    assert run(["init", str(tmp_path / "source"), "--no-passphrase"]) == 0
    write_state(tmp_path / "source" / "server")
    return tmp_path


def fill_all(site: Path, under: Sequence[str], names: Sequence[str]) -> None:
    done = subprocess.run(
        [*under, sys.executable, "-c", COMMANDS, *FILLING],
        cwd=site,
        env=os.environ | {"VOLUMES": " ".join(names)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert not list(site.rglob(".ciphermq-incomplete*"))
    for segment in (site / "source/server/data/journal").glob("segment-*"):
        assert (site / "files/again/journal" / segment.name).is_file()
    # A volume may be open to other users, so each entry of a backup has to be private itself.
    saved = [path for path in (site / "saved").iterdir() if path.name != "lost+found"]
    assert [path.name for path in saved if path.stat().st_mode & 0o077] == []


def require(*command: str) -> None:
    if not shutil.which(command[0]) or subprocess.run([*command, "true"], check=False).returncode:
        pytest.skip(f"needs {command[0]}")


@pytest.mark.long
@pytest.mark.parametrize("inner", [(), INNER_VOLUMES], ids=["plain", "nested"])
def test_commands_fill_mount_points_in_a_read_only_root(site: Path, inner: tuple[str, ...]) -> None:
    unshare = ("unshare", "--user", "--map-root-user", "--mount")
    require(*unshare)
    for name in VOLUMES + inner:
        (site / name).mkdir(parents=True, exist_ok=True)
    fill_all(site, [*unshare, "sh", "-ec", MOUNTING, "sh"], VOLUMES + inner)


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_commands_fill_volumes_that_only_their_group_may_write(site: Path) -> None:
    """Kubernetes' fsGroup gives a pod such volumes. The user can't read their ``lost+found``."""
    unprivileged = ("setpriv", "--bounding-set=-all", "--inh-caps=-all")
    require(*unprivileged)
    for volume in (site / name for name in VOLUMES if name != "source"):
        (volume / "lost+found").mkdir(0o700, parents=True)
        os.chown(volume / "lost+found", 4321, 4321)
        os.chown(volume, 4321, os.getegid())
        volume.chmod(0o2775)
    site.chmod(0o555)
    fill_all(site, unprivileged, ())

    # The directory of the identities may be a volume too.
    (site / "home/lost+found").rename(site / "home/identities/lost+found")
    listing = [*unprivileged, sys.executable, "-c", COMMANDS, "identity list --home home"]
    subprocess.run(listing, cwd=site, check=True)


def test_a_restore_into_a_volume_finds_a_path_beside_it(site: Path) -> None:
    config = site / "source/server/config.toml"
    (site / "source/server/data").rename(site / "source/data")
    config.write_text(config.read_text().replace('directory = "data"', 'directory = "../data"'))
    assert run(["backup", str(config), str(site / "saved")]) == 0
    (site / "new/server/lost+found").mkdir(parents=True)
    assert run(["restore", str(site / "saved"), str(site / "new/server"), "--in-place"]) == 0
    assert (site / "new/data/catalog.db").is_file()


def test_dev_fills_the_images_home_and_stays_on_loopback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "lost+found").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CIPHERMQ_SERVER__ADDRESS", "0.0.0.0:7443")
    port = free_port()
    deployment = LocalDeployment(tmp_path, port, MergedLog([]))
    assert "CIPHERMQ_SERVER__ADDRESS" not in deployment.environment()
    settings = load_server_settings(tmp_path / "server" / "config.toml")
    assert settings.server.address == ("127.0.0.1", port)


def test_a_command_beside_the_broker_says_which_identity_it_lacks(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "server").mkdir()
    assert run(["queues", "--home", str(tmp_path)]) != 0
    said = capsys.readouterr().err
    assert "administrator's identity" in said
    assert "ciphermq init" not in said
