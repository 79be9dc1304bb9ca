"""Every command that takes an identity takes it from `CIPHERMQ_IDENTITY`."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import typer

from ciphermq.cli.main import make_app, run
from cli.live import deployment
from support.security.softhsm import PIN, make_softhsm

pytestmark = pytest.mark.extended

__all__ = ["deployment"]


@pytest.fixture
def elsewhere(deployment, tmp_path, monkeypatch):
    """Bob's identity, where only the variable finds it."""
    path = Path(shutil.move(deployment.identity("bob"), tmp_path / "identity"))
    monkeypatch.setenv("CIPHERMQ_IDENTITY", str(path))
    monkeypatch.chdir(tmp_path)
    return path


def test_every_option_for_an_identity_names_the_variable():
    def options(command):
        for each in getattr(command, "commands", {}).values():
            yield from options(each)
        yield from (each for each in command.params if "--identity" in each.opts)

    found = list(options(typer.main.get_command(make_app())))
    assert len(found) > 30
    for option in found:
        assert "CIPHERMQ_IDENTITY" in f"{option.envvar} {option.help}"


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("identity show", "bob"),
        ("identity show bob", "bob"),
        ("identity show alice", "alice"),
        ("identity export --no-passphrase", "bob.identity"),
        ("identity export bob --no-passphrase", "bob.identity"),
        ("identity mount bob secret", "secret"),
        ("identity request bob", "has its keys already"),
        ("keys show --offline -i bob", "bob"),
    ],
)
def test_the_variables_identity_is_found(elsewhere, capsys, command, said):
    assert run(command.split()) == 0
    assert said in capsys.readouterr().out


def test_a_token_wraps_the_variables_identity_unless_a_file_is_given(elsewhere, monkeypatch):
    hsm = make_softhsm(Path("hsm").absolute(), monkeypatch)
    hsm.make_ec("10")
    monkeypatch.setenv("CIPHERMQ_PKCS11_MODULE", str(hsm.module))
    monkeypatch.setenv("CIPHERMQ_PIN", PIN)
    Path("secret").touch(0o600)
    for words, wrapped in [
        ("wrap secret --id 10", False),
        ("wrap --id 10", True),
        ("unwrap secret", True),
        ("unwrap --no-passphrase", False),
    ]:
        assert run(["hsm", *words.split()]) == 0
        assert (elsewhere / "key.wrapped").exists() == wrapped
