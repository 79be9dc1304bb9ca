"""Commands under sudo, and as a container's first process."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys

import pytest

from ciphermq._common import disk
from ciphermq.cli.main import run
from ciphermq.cli.systemd import service
from ciphermq.server.settings import load_server_settings
from ciphermq.server.storage.marker import INNER, Marker, write_marker
from support.queues.broker import running_broker
from support.queues.deployment import make_deployment

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")

SERVICE = 12345


def give_away(directory):
    for each in (directory, *directory.rglob("*")):
        os.chown(each, SERVICE, SERVICE)


async def test_files_stay_with_their_owner(tmp_path):
    deployment = make_deployment(tmp_path, ["bob"])
    places = deployment.identity("bob"), deployment.home / "ca", deployment.server_dir
    for place in places:
        give_away(place)
    for words in ("keys schedule --all", "identity renew bob", "ca crl"):
        assert run([*words.split(), "--home", str(deployment.home)]) == 0
    async with running_broker(deployment):
        pass
    files = [each for place in places for each in place.rglob("*")]
    assert [each for each in files if each.stat().st_uid != SERVICE] == []


def test_a_data_directory_without_a_catalog_is_a_services(tmp_path):
    write_marker(tmp_path / "data" / INNER, Marker())
    give_away(tmp_path / "data")
    with disk.locked(lock := tmp_path / "data" / "a.lock"):
        assert lock.stat().st_uid == SERVICE


def test_a_service_gets_no_other_file_of_roots(tmp_path):
    identity = make_deployment(tmp_path / "deployment", ["bob"]).identity("bob")
    (home := tmp_path / "home").mkdir()
    give_away(identity)
    give_away(home)
    disk.write_file(home / "exported", b"secret")
    (identity / "a.lock").symlink_to(home / "exported")
    with disk.locked(identity / "a.lock"):
        assert (home / "exported").stat().st_uid == 0


def test_the_broker_gets_no_identity_that_is_exported_in_its_directory(tmp_path):
    deployment = make_deployment(tmp_path, ["bob"])
    give_away(deployment.server_dir)
    file = deployment.server_dir / "bob.identity"
    assert (
        run(
            [
                "identity",
                "export",
                "bob",
                "--no-passphrase",
                str(file),
                "--home",
                str(deployment.home),
            ]
        )
        == 0
    )
    assert file.stat().st_uid == 0


def test_a_unit_that_cannot_reach_its_files_is_refused(tmp_path, monkeypatch, capsys):
    deployment = make_deployment(tmp_path / "person" / "work", ["bob"])
    home = ["--home", str(deployment.home)]
    assert run(["ca", "enrol", "--server", *home]) == 0
    (tmp_path / "person").chmod(0o750)
    os.chown(tmp_path / "person", SERVICE, SERVICE)
    monkeypatch.setattr(service, "_UNITS", tmp_path)
    install = ["service", "install", "--directory", str(tmp_path)]
    for words in (["renewal", *home], ["--config", str(deployment.config), "--user", "root"]):
        assert run([*install, *words]) == 2
        assert f"{tmp_path}/person," in capsys.readouterr().err
    assert not list(tmp_path.glob("*.service"))
    (tmp_path / "person").chmod(0o751)
    assert run([*install, "renewal", *home, "--server-name", "queue.shop.svc"]) == 0
    assert "--server-name queue.shop.svc" in (tmp_path / "ciphermq-renewal.service").read_text()


def test_root_still_reads_a_configuration_with_a_key_service(tmp_path, capsys):
    config = make_deployment(tmp_path / "deployment", ["bob"]).config
    config.write_text('storage.at_rest_key_command = "true"')
    words = ["--config", str(config), "--user", "nobody", "--directory", str(tmp_path)]
    assert run(["service", "install", *words]) == 0
    for step in capsys.readouterr().out.splitlines():
        if step.startswith(("  chown", "  chmod")):
            subprocess.run(shlex.split(step), check=True)
    assert load_server_settings(config).secret_commands
    assert (config.stat().st_gid, config.stat().st_mode & 0o077) == (
        config.parent.stat().st_gid,
        0o40,
    )


def test_the_first_process_ends_on_sigterm(tmp_path, free_port):
    unshare = ["unshare", "--pid", "--fork", "--kill-child"]
    if sys.platform != "linux" or subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("no namespace for processes can be made here")
    identity = make_deployment(tmp_path, ["bob"], port=free_port).identity("bob")
    with subprocess.Popen(
        [*unshare, sys.executable, "-m", "ciphermq", "send", "bob", "-i", identity],
        stdin=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        try:
            assert any(b"waiting for the broker" in line for line in process.stderr)
            os.killpg(process.pid, signal.SIGTERM)
            assert process.wait(60) == 128 + signal.SIGTERM
        finally:
            process.kill()
