"""``identity export --variable``, and the commands that would change an identity in a variable."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from msgspec import structs

from ciphermq.cli.main import run
from ciphermq.client.environment import load_identity
from support.queues.deployment import Deployment
from support.security.self_renewal import enrolled_deployment
from support.security.variables import Platform, platform, value_of

__all__ = ["platform"]

Capture = pytest.CaptureFixture[str]


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    return enrolled_deployment(tmp_path_factory.mktemp("variable"), ["shop"], days_ago=1)


@pytest.fixture
def made(template: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Deployment:
    monkeypatch.chdir(tmp_path)
    return template.copy(tmp_path / "ciphermq")


def export(*words: str, name: str = "shop") -> int:
    return run(["identity", "export", name, "--variable", *words])


def test_the_output_is_only_the_value(
    made: Deployment, platform: Platform, capsys: Capture
) -> None:
    assert export("--no-passphrase") == 0
    said = capsys.readouterr()
    assert (len(said.out.split()), "private keys" in said.err) == (1, True)
    assert export("--json") == 0
    assert json.loads(capsys.readouterr().out)["value"] == said.out.strip()
    assert not list(Path.cwd().glob("*.identity"))
    platform.start(said.out)
    assert load_identity(None, None).certificate == made.load("shop").certificate
    assert run(["identity", "show"]) == 0


def test_encrypted_keys_stay_encrypted(
    made: Deployment, platform: Platform, capsys: Capture
) -> None:
    made.authority.enrol(lambda old: structs.replace(old, clients=("bank",)))
    made.add("bank", passphrase="a long line")
    assert export(name="bank") == 0
    said = capsys.readouterr()
    assert "CIPHERMQ_PASSPHRASE_COMMAND" in said.err
    platform.start(said.out)
    assert load_identity(None, "a long line").name == "bank"


@pytest.mark.parametrize(
    ("before", "options", "advice"),
    [
        ("keys schedule --identity shop", "", "keys schedule --off --identity shop"),
        ("ca enrol --grace 0", "", "--grace 30"),
        ("ca enrol --remove shop", "", "ca enrol shop"),
        ("ca revoke shop", "", "--new-key"),
        ("", "shop.identity", "FILE"),
        ("", "--passphrase-file ciphermq/ca/ca.crt", "--passphrase-file"),
    ],
)
def test_an_export_that_would_not_last_or_protect_is_refused(
    made: Deployment, capsys: Capture, before: str, options: str, advice: str
) -> None:
    assert not before or run(before.split()) == 0
    capsys.readouterr()
    assert export(*options.split()) != 0
    said = capsys.readouterr()
    assert (said.out, advice in said.err) == ("", True)


def test_a_groups_owner_is_refused(made: Deployment, capsys: Capture) -> None:
    (made.identity("shop") / "groups").mkdir()
    (made.identity("shop") / "groups/team.pem").write_text("a record")
    assert export() == 2
    assert "group" in capsys.readouterr().err


@pytest.mark.parametrize(
    "command",
    [
        "keys schedule",
        "keys schedule --off",
        "keys renew --new-key",
        "keys prune --older-than 1",
        "identity request shop --new-key",
        "identity passphrase shop",
        "identity export shop --variable",
        "hsm unwrap --identity shop --no-passphrase",
    ],
)
def test_a_change_that_the_next_start_would_undo_is_refused(
    template: Deployment, platform: Platform, capsys: Capture, command: str
) -> None:
    platform.start(value_of(template, "shop"))
    assert run(command.split()) == 2
    assert "CIPHERMQ_IDENTITY_SECRET" in capsys.readouterr().err


def test_a_new_pin_comes_with_a_warning(
    template: Deployment, platform: Platform, capsys: Capture
) -> None:
    platform.start(value_of(template, "shop"))
    assert run(["keys", "trust", "bank", "--fingerprint", "ab" * 32]) == 0
    assert "CIPHERMQ_IDENTITY_SECRET" in capsys.readouterr().err
