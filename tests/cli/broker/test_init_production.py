"""`ciphermq init --production`, and the lists of protections that show what it has switched on."""

import json
from pathlib import Path

import pytest

from ciphermq.cli.main import run
from ciphermq.identity.identity import Identity

pytestmark = pytest.mark.extended


@pytest.fixture
def do(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE", "a long random line")
    monkeypatch.setenv("CIPHERMQ_IDENTITY_PASSPHRASE", "a long random line")

    def do(command):
        capsys.readouterr()
        assert run([*command.split(), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    return do


def off(shown):
    assert shown["protections"]
    return {name for name, on in shown["protections"].items() if not on}


def test_every_protection_is_on_for_the_broker_and_for_later_identities(do):
    do("init --production")
    do("identity add shop")
    do("identity request billing --to elsewhere")
    assert do("identity show ./elsewhere")["protections"] == {}
    do("ca sign billing.request")
    do("identity import billing.signed --to elsewhere")
    for command in ("config check", "identity show shop", "identity show ./elsewhere"):
        assert off(do(command)) == set()
    enrolment = do("ca enrol")
    assert enrolment["clients"] == ["billing", "shop"]
    assert (enrolment["certificate_days"], enrolment["crl_days"]) == (30, 7)
    assert Identity.load(Path("elsewhere"), passphrase="a long random line").scheduled_keys
    assert off(do("identity show admin")) == {"short_certificate", "key_rotation"}


def test_a_trial_deployment_lists_what_is_off(do, capsys, monkeypatch):
    do("init --no-passphrase")
    do("identity add shop --no-passphrase")
    long_lived = {"short_crl", "short_certificate", "self_renewal"}
    assert off(do("identity show shop")) == long_lived | {"key_rotation", "protected_keys"}
    assert off(do("config check")) == long_lived
    monkeypatch.setenv("CIPHERMQ_AUDIT__ENABLED", "false")
    assert run(["config", "check"]) == 0
    assert "off  audit trail (audit.enabled = true)" in capsys.readouterr().out


@pytest.mark.long
def test_a_broker_with_another_host_name_still_renews(do):
    do("init --production")
    do("ca server --host Queue.example.org")
    assert "queue.example.org" in do("ca enrol")["hosts"]
    assert off(do("config check")) == set()


@pytest.mark.long
def test_removed_clients_and_other_programs_are_not_enrolled(do):
    do("init --production")
    do("identity add shop")
    do("ca enrol --remove shop")
    do("identity request shop")
    do("ca sign shop.request")
    do("identity request other")
    do("ca sign other.request --pem")
    assert do("ca enrol")["clients"] == []


@pytest.mark.usefixtures("do")
def test_production_needs_a_passphrase_and_prints_the_remaining_steps(capsys):
    assert run(["init", "--production", "--no-passphrase"]) == 2
    assert not Path("ciphermq").exists()
    assert run(["init", "--production"]) == 0
    assert "ciphermq service install renewal" in capsys.readouterr().out
