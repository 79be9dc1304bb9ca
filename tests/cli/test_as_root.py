"""Commands under sudo, and as a container's first process."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from contextlib import nullcontext

import pytest
from sqlalchemy import NullPool, create_engine

from ciphermq import Inbox, Service
from ciphermq._common import disk
from ciphermq.cli.main import run
from ciphermq.cli.systemd import service
from ciphermq.server.settings import load_server_settings
from ciphermq.server.storage.marker import INNER, Marker, write_marker
from ciphermq.testing import TemporaryBroker
from support.queues.broker import running_broker
from support.queues.deployment import make_deployment
from support.waiting import TIMEOUT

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


@pytest.fixture
def users_database(tmp_path):
    """A database of the service's user, in a directory of root."""
    (file := tmp_path / "app.db").touch()
    os.chown(file, SERVICE, SERVICE + 1)
    return file


@pytest.mark.extended
def test_roots_trial_of_a_service_leaves_only_files_of_the_databases_owner(users_database):
    engine = create_engine(f"sqlite:///{users_database}", poolclass=NullPool)
    with TemporaryBroker() as broker:
        trial = Service("shop", database=engine, identity=broker.identity("shop"))

        @trial.handler(senders="shop")
        def book(job: dict, db):
            pass

        @trial.handler(senders="shop", topic="mail", transaction=False)
        def mail(job: dict):
            pass

        broker.run(trial, database=engine)
        with trial.transaction() as db:
            trial.send(db, {}, to="shop")
            trial.send(db, {}, to="shop", topic="mail")
        broker.wait_until_idle()
    Inbox(users_database, store_payloads=True).close()
    locks = {each.suffix: each.stat() for each in users_database.parent.glob("app.db.*")}
    assert locks.keys() >= {".relay", ".handlers", ".lock"}
    found = {(each.st_uid, each.st_gid, each.st_mode & 0o777) for each in locks.values()}
    assert found == {(SERVICE, SERVICE + 1, 0o600)}


@pytest.mark.parametrize("suffix", [".relay", ".claims", ".handlers", ".lock"])
@pytest.mark.parametrize("plant", [os.symlink, os.link, os.rename])
def test_a_file_in_the_place_of_a_databases_lock_stays_roots(plant, suffix, users_database):
    (secret := users_database.with_name("secret")).write_text("key")
    plant(secret, lock := users_database.with_name(f"app.db{suffix}"))
    with pytest.raises(OSError, match="link") if plant is os.symlink else nullcontext():
        os.close(disk.claim(lock))
    assert (lock.stat().st_uid, lock.lstat().st_uid, lock.read_text()) == (0, 0, "key")


def test_root_creates_no_file_through_a_link_in_the_place_of_a_databases_lock(users_database):
    (lock := users_database.with_name("app.db.relay")).symlink_to("elsewhere")
    with pytest.raises(OSError, match="link"):
        disk.claim(lock)
    assert not lock.with_name("elsewhere").exists()


@pytest.mark.parametrize("name", ["app.db.backup", "other.db.relay", "link.db.relay"])
def test_a_databases_owner_gets_no_file_but_its_locks(name, users_database):
    (link := users_database.with_name("link.db")).symlink_to(users_database)
    os.lchown(link, SERVICE, SERVICE)
    os.close(disk.claim(file := users_database.with_name(name)))
    assert file.stat().st_uid == 0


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


@pytest.mark.long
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


@pytest.mark.extended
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
            assert process.wait(TIMEOUT) == 128 + signal.SIGTERM
        finally:
            process.kill()
