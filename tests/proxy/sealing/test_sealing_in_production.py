"""The manual's steps for a sealing proxy in production work as written."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

from ciphermq import amqp
from ciphermq._common import clock
from ciphermq.cli.main import run
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.identity.identity import Identity
from ciphermq.testing.processes import free_port
from support.rabbit.proxy import Proxy
from support.rabbit.sealed_amqp import Company
from support.user import pages
from support.user.systemd import USER, environment_of, verified
from support.waiting import until

PAGE = "extensions/sealed-amqp"
CONFIG = pages.blocks(PAGE, "toml", "Set it up")[1]
COMMAND = "CIPHERMQ_PASSPHRASE_COMMAND"
PASSPHRASE = "what only billing knows"
IDENTITY = "ciphermq/identities/billing"


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The proxy's folder as the manual describes it, with an encrypted identity."""
    company, folder = Company(tmp_path / "ca"), tmp_path / "billing"
    identity = company.deployment.add("carol", passphrase=PASSPHRASE)
    shutil.copytree(identity, folder / IDENTITY)
    shutil.copytree(company.keys, folder / "keys")
    (folder / "billing.toml").write_text(CONFIG.replace("5674", str(free_port())))
    (tmp_path / "passphrase").write_text(PASSPHRASE)
    monkeypatch.setenv(COMMAND, f"cat {tmp_path / 'passphrase'}")
    monkeypatch.chdir(folder)
    return folder


def install(folder, user="daemon", config="billing.toml"):
    words = ["proxy", "--config", config, "--user", user, "--directory", str(folder.parent)]
    assert run(["service", "install", *words]) == 0
    return folder.parent / "ciphermq-proxy.service"


def writable(unit):
    return set(map(Path, re.findall(r"^ReadWritePaths=(.*)", unit.read_text(), re.MULTILINE)))


@pytest.mark.extended
def test_the_units_proxy_finds_writes_and_decrypts_its_identity(folder, monkeypatch):
    file = install(folder, USER)
    unit = verified(file)
    assert writable(file) == {folder}
    assert PASSPHRASE not in file.read_text()
    monkeypatch.delenv(COMMAND)
    port = free_port()
    command = shlex.split(unit["ExecStart"].replace("9419", str(port)))
    with subprocess.Popen(
        [*command, "--workers", "1", "--control", "control"],
        cwd=unit["WorkingDirectory"],
        env=os.environ | environment_of(file),
        stdout=subprocess.PIPE,
    ) as proxy:
        try:
            assert b" ready on " in proxy.stdout.readline()
            assert httpx.get(f"http://127.0.0.1:{port}/health/ready").status_code == 200
        finally:
            proxy.terminate()


def test_the_user_gets_a_folder_that_has_only_the_proxys_files(folder, capsys, monkeypatch):
    monkeypatch.chdir(folder.parent)
    file = install(folder, config="billing/billing.toml")
    assert f"WorkingDirectory={folder}\n" in file.read_text()
    said = capsys.readouterr()
    assert f"chown -R daemon: {folder}\n" in said.out
    assert "CONFIG SAVE" not in said.err


def test_the_user_gets_no_other_identity(folder, capsys):
    shutil.copytree(folder / IDENTITY, folder / "ciphermq/identities/shop")
    (folder / "ciphermq").chmod(0o700)
    (folder / "keys/notes.txt").write_text("not the proxy's")
    assert writable(install(folder)) == {folder / IDENTITY}
    said = capsys.readouterr()
    assert f"chown -R daemon: {folder / IDENTITY}\n" in said.out
    assert f"chmod a+rx {folder / 'ciphermq'}" in said.out
    assert str(folder / "keys") in said.err


def test_a_read_only_identity_gets_a_state_directory(folder, monkeypatch):
    (folder / IDENTITY).chmod(0o500)
    assert environment_of(install(folder))["CIPHERMQ_STATE_HOME"] == "/var/lib/ciphermq-proxy"
    monkeypatch.setenv("CIPHERMQ_STATE_HOME", str(state := folder.parent / "state"))
    file = install(folder)
    assert environment_of(file)["CIPHERMQ_STATE_HOME"] == str(state)
    assert state in writable(file)


@pytest.mark.parametrize("command", ["", f"echo {PASSPHRASE}", "echo the CA has | rev"])
def test_the_unit_gets_neither_a_passphrase_nor_a_command_for_another(
    folder, capsys, monkeypatch, command
):
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE", PASSPHRASE)
    monkeypatch.setenv(COMMAND, command)
    assert environment_of(install(folder)) == {}
    warnings = capsys.readouterr().err
    assert COMMAND in warnings
    assert PASSPHRASE not in warnings


def test_a_command_that_works_only_in_the_unit_is_passed_on(folder, monkeypatch):
    monkeypatch.setenv(COMMAND, command := "cat $CREDENTIALS_DIRECTORY/passphrase")
    assert environment_of(install(folder)) == {COMMAND: command}


def test_a_missing_identity_is_warned_of(folder, capsys):
    shutil.rmtree(folder / "ciphermq")
    install(folder)
    assert IDENTITY in capsys.readouterr().err


@pytest.mark.extended
def test_only_a_strict_proxy_without_an_identity_is_unready(tmp_path):
    company, config, port = Company(tmp_path), tmp_path / "proxy.toml", free_port()
    config.write_text(f'[sealing]\nidentity = "{tmp_path}/missing"\nkeys = "{company.keys}"\n')

    def status(check="ready"):
        return httpx.get(f"http://127.0.0.1:{port}/health/{check}").status_code

    with Proxy("--config", str(config), "--metrics", str(port)) as proxy:
        proxy.listen()
        assert (status(), status("live")) == (503, 200)
        proxy("SEAL", "STRICT", "OFF")
        assert status() == 200
        proxy("SEAL", "STRICT", "ON")
        shutil.copytree(company.deployment.identity("billing"), tmp_path / "missing")
        proxy("SEAL", "CONSUME", "/", "orders", "orders", "shop")
        until(lambda: status() == 200, "a proxy with a loaded identity is not ready")


def type_in(folder, heading, name="billing"):
    """Run the commands under the page's `heading`. Ours run in this process, on its clock."""
    with contextlib.chdir(folder):
        for line in pages.commands(PAGE, heading):
            commands = line.replace("billing", name)
            for program, *words in map(shlex.split, commands.split(" && ")):
                if program == "ciphermq":
                    assert run(words) == 0, line
                else:
                    subprocess.run([program, *words], check=True)


@pytest.mark.extended
def test_the_daily_steps_outlast_the_first_crl_record_and_certificate(tmp_path, monkeypatch):
    source = SimpleNamespace(**vars(time))
    monkeypatch.setattr(clock, "source", source)
    monkeypatch.delenv("CIPHERMQ_HOME", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    ca = tmp_path / "ca-machine"
    ca.mkdir()
    for name in ("ca", "shop", "billing"):
        (ca / f"{name}.passphrase").write_text(f"a long passphrase of {name}")
    type_in(ca, "In production")
    machines = {name: tmp_path / name for name in ("shop", "billing")}
    for name, machine in machines.items():
        shutil.copytree(ca / "keys", machine / "keys")
        shutil.move(ca / "ciphermq/identities" / name, machine / "ciphermq/identities" / name)

    def load(name):
        path = machines[name] / "ciphermq/identities" / name
        return Identity.load(path, f"a long passphrase of {name}")

    for day in range(6, 37, 10):
        source.time_ns = lambda day=day: time.time_ns() + day * DAY_MS * 10**6
        type_in(ca, "On the CA's machine")
        for name, machine in machines.items():
            for file in (ca / "keys/crl.pem", ca / f"signed/{name}.signed"):
                shutil.copy(file, machine / "keys")
            with monkeypatch.context() as patch:
                patch.setenv(COMMAND, f"cat {ca / name}.passphrase")
                type_in(machine, "On each proxy's machine", name)
        shutil.copy(machines["billing"] / "keys/billing.pem", machines["shop"] / "keys")

    sealer = amqp.AmqpSealer("orders", load("shop"), "billing", keys=machines["shop"] / "keys")
    keys = machines["billing"] / "keys"
    opener = amqp.AmqpOpener(load("billing"), rules="orders", senders="shop", keys=keys)
    assert opener.open(sealer.seal(b"2 chairs").body).body == b"2 chairs"
