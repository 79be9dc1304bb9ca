"""``identity export --variable``, and the commands that would change an identity in a variable."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from msgspec import structs

from ciphermq._common import clock
from ciphermq.cli.main import run
from ciphermq.client.environment import load_identity
from ciphermq.crypto.pki import names
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.identity.identity import Identity
from ciphermq.protocol import keyrecord
from support.queues.deployment import Deployment, now_ms
from support.security.self_renewal import enrolled_deployment
from support.security.variables import Platform, aged_deployment, platform, value_of

pytestmark = pytest.mark.extended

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


def test_a_broker_on_loopback_comes_with_a_warning(made: Deployment, capsys: Capture) -> None:
    made.authority.enrol(lambda old: structs.replace(old, clients=("shop", "bank")))
    assert (
        run(["identity", "add", "bank", "--no-passphrase", "--url", "cmq://queue.example:1"]) == 0
    )
    for name, is_warned in (("shop", True), ("bank", False)):
        assert export(name=name) == 0
        assert ("CIPHERMQ_URL" in capsys.readouterr().err) == is_warned


def test_a_new_production_identity_fits_into_4096_characters(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("ca.passphrase").write_text("a long line for the CA")
    for command in ("init --production", "identity add shop --no-passphrase"):
        assert run([*command.split(), "--passphrase-file", "ca.passphrase"]) == 0
    assert run(["keys", "schedule", "--off", "--identity", "shop"]) == 0
    capsys.readouterr()
    assert export() == 0
    assert len(capsys.readouterr().out) < 3500  # the rest is for the CRL, pins and further keys


@pytest.mark.parametrize("has_ca", [True, False])
def test_the_end_of_a_schedule_keeps_every_key_that_another_copy_has_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_ca: bool
) -> None:
    """The original has never run, and has a new certificate. A copy has run for 60 days."""
    monkeypatch.chdir(tmp_path)
    made = enrolled_deployment(tmp_path / "made", ["shop"], days_ago=60)
    at = ["--identity", "shop", "--home", str(made.home)]
    assert run(["keys", "schedule", *at]) == 0
    copy = shutil.copytree(made.identity("shop"), tmp_path / "copy")
    used, today_ms = set(), now_ms()
    for days_ago in range(60, -1, -1):
        with monkeypatch.context() as patch:
            patch.setattr(clock, "now_ms", lambda days=days_ago: today_ms - days * DAY_MS)
            used.add(Identity.load(copy).current_key.key_id)
    assert len(used) >= 9
    assert run(["identity", "renew", "shop", *at[2:]]) == 0
    if not has_ca:
        shutil.rmtree(made.ca_dir)
    assert run(["keys", "schedule", "--off", *at]) == 0
    kept = Identity.load(made.identity("shop")).keyring
    assert [each for each in used if each not in kept] == []


@pytest.mark.parametrize(("before", "after"), [(7, 1), (7, 3), (1, 7)])
@pytest.mark.parametrize("has_ca", [True, False])
@pytest.mark.parametrize("signer", ["this copy", "another copy"])
def test_the_end_of_a_changed_schedule_keeps_every_key_that_a_record_has_offered(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    before: int,
    after: int,
    has_ca: bool,
    signer: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    today_ms = now_ms()
    age = 17 + today_ms // DAY_MS % 7  # the identity was made in the middle of a key's week
    made = enrolled_deployment(tmp_path / "made", ["shop"], days_ago=age)
    at = ["--identity", "shop", "--home", str(made.home)]
    assert run(["keys", "schedule", f"--every={before}d", *at]) == 0
    signing = made.identity("shop")
    if signer == "another copy":
        signing = shutil.copytree(signing, tmp_path / "copy")
    offered = set()
    for days_ago in range(age, -1, -1):
        with monkeypatch.context() as patch:
            patch.setattr(clock, "now_ms", lambda days=days_ago: today_ms - days * DAY_MS)
            record = Identity.load(signing).key_record(clock.now_ms())
            offered.add(keyrecord.parse(record).record.key_id)
    assert len(offered) >= 3
    if not has_ca:
        shutil.rmtree(made.ca_dir)
    assert run(["keys", "schedule", f"--every={after}d", *at]) == 0
    assert run(["keys", "schedule", "--off", *at]) == 0
    kept = Identity.load(made.identity("shop")).keyring
    assert [each for each in offered if each not in kept] == []


def shown(capsys: Capture, *words: str) -> dict[str, object]:
    capsys.readouterr()
    assert run([*words, "--json"]) == 0
    return json.loads(capsys.readouterr().out)


def test_an_identity_that_renews_itself_elsewhere_is_not_called_expired(
    tmp_path: Path, platform: Platform, capsys: Capture
) -> None:
    made = aged_deployment(tmp_path / "made", ["shop"])
    made.add("idle", at_ms=now_ms() - 40 * DAY_MS, lifetime=30 * DAY_MS // 1000)
    home = ["--home", str(made.home)]
    serial = names.format_serial(made.authority.newest("shop").certificate.serial_number)
    about = shown(capsys, "identity", "show", "shop", *home)
    assert (about["status"], about["serial"], about["warnings"]) == ("ok", serial, [])
    listed = {each["name"]: each["status"] for each in shown(capsys, "identity", "list", *home)}
    assert (listed["shop"], listed["idle"]) == ("ok", "expired")
    assert run(["keys", "show", "--identity", "shop", *home]) == 0
    assert capsys.readouterr().err == ""

    platform.start(value_of(made, "shop"))
    about = shown(capsys, "identity", "show")
    assert (about["status"], about["warnings"]) == ("must fetch its certificate", [])


@pytest.mark.parametrize(("renewed_days_ago", "status"), [(26, "see warnings"), (31, "expired")])
def test_an_identity_whose_renewals_have_stopped_is_reported(
    tmp_path: Path, capsys: Capture, renewed_days_ago: int, status: str
) -> None:
    made = aged_deployment(tmp_path / "made", ["shop"], (75, 52, renewed_days_ago))
    about = shown(capsys, "identity", "show", "shop", "--home", str(made.home))
    assert (about["status"], len(about["warnings"])) == (status, 1)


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
