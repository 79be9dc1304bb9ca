"""``ca enrol``, ``ca renew``, its timer, and ``identity renew`` for many."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from ciphermq import sync
from ciphermq.cli.main import run
from ciphermq.crypto.keystore.passphrase import CHEAP
from ciphermq.crypto.pki import dates, names, renewing
from ciphermq.crypto.pki.authority import Authority
from ciphermq.crypto.pki.enrolment import Enrolment
from ciphermq.identity import files
from ciphermq.testing.processes import free_port
from support.queues.background import background_broker
from support.queues.deployment import Deployment, make_deployment, now_ms
from support.security.self_renewal import (
    DAY_MS,
    ago,
    certificate_of,
    enrolled_deployment,
    logged,
    request_of,
    taking_crls,
)
from support.user.systemd import USER, verified

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]


def result(capsys: Capture, made: Deployment, *words: object, status: int = 0) -> Any:
    capsys.readouterr()
    assert run([*map(str, words), "--home", str(made.home), "--json"]) == status
    said = capsys.readouterr()
    return json.loads(said.out or said.err.splitlines()[-1])


def days_left(certificate: Any) -> int:
    return round((dates.validity_ms(certificate)[1] - now_ms()) / DAY_MS)


def test_ca_enrol_adds_lists_and_removes_clients(tmp_path: Path, capsys: Capture) -> None:
    made = make_deployment(tmp_path, ["alice", "revoked"])
    made.revoke("revoked")
    assert "enrol" in result(capsys, made, "ca", "renew", status=2)["message"]
    words = ["ca", "enrol", "bob", "--all", "--server", "--host", "B.example."]
    expected = {
        "clients": ["alice", "bob"],
        "hosts": ["127.0.0.1", "::1", "b.example", "localhost"],
        "certificate_days": 30,
        "crl_days": 7,
        "grace_days": 30,
    }
    assert result(capsys, made, *words, "--days", "30", "--crl-days", "7") == expected
    assert made.load("alice").verifier.renews
    result(capsys, made, "identity", "add", "bob", "carol", "--no-passphrase")
    result(capsys, made, "ca", "server")
    lives = [days_left(certificate_of(made, name)) for name in ("bob", "server", "carol")]
    assert lives == [30, 30, 365]
    for bad in (["--remove", "bob", "alicia"], ["--days", "0"], ["--grace", "366"], ["a b"]):
        result(capsys, made, "ca", "enrol", *bad, status=2)
    assert result(capsys, made, "ca", "enrol") == expected
    assert result(capsys, made, "ca", "enrol", "--remove", "bob")["clients"] == ["alice"]


def test_a_name_that_was_mistyped_at_enrolment_shows(tmp_path: Path, capsys: Capture) -> None:
    made = make_deployment(tmp_path, [])

    def printed(*words: str) -> str:
        capsys.readouterr()
        assert run([*words, "--home", str(made.home)]) == 0
        return capsys.readouterr().out

    assert "ca enrol" not in printed("identity", "add", "early", "--no-passphrase")
    printed("ca", "enrol", "shop", "biling")
    added = printed("identity", "add", "shop", "billing", "--no-passphrase")
    assert "ciphermq ca enrol billing --home" in added
    assert printed("ca", "enrol").endswith("Not certified yet: biling\n")


def test_a_run_reports_and_writes_the_files_of_mounts(tmp_path: Path, capsys: Capture) -> None:
    made = enrolled_deployment(tmp_path, ["alice", "bob"], days_ago=31)
    mounts = tmp_path / "mounts"
    for name in ("alice", "bob"):
        result(capsys, made, "identity", "mount", name, mounts / name)
    shutil.copytree(made.server_dir, mounts / "broker")
    foreign = make_deployment(tmp_path / "other", ["alice"])
    shutil.copytree(foreign.identity("alice"), mounts / "foreign")
    with background_broker(made, on=taking_crls()) as broker:
        assert run(["keys", "renew", "-i", str(made.identity("alice")), "--url", broker.url]) == 5
        words = ["ca", "renew", "--url", broker.url, "--mounts", mounts]
        refused = result(capsys, made, *words, status=1)
        assert [each["result"] for each in refused["requests"]] == ["expired"] * 2
        done = result(capsys, made, *words, "--recover")
    assert [each["result"] for each in done["requests"]] == ["renewed"] * 2
    assert {str(Path(each).relative_to(mounts)) for each in done["written"]} == {
        *("alice/cert.pem", "alice/crl.pem", "bob/crl.pem", "broker/server.crt", "broker/crl.pem")
    }
    assert days_left(files.read_certificate(mounts / "alice")) == 30
    assert files.read_crls(mounts / "bob") == (made.authority.revocation_list().der,)
    down = f"cmq://localhost:{free_port()}"
    assert list(result(capsys, made, "ca", "renew", "--url", down, status=1)["failures"]) == [down]
    assert len(logged(made)) == 4


def test_a_run_without_a_broker_says_that_it_must_be_repeated(tmp_path, capsys):
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=1)
    down = f"cmq://localhost:{free_port()}"
    assert run(["ca", "renew", "--url", down, "--home", str(made.home)]) == 1
    assert "no broker has received the new CRL" in capsys.readouterr().err


def test_a_restored_deployment_takes_revocations_over_from_its_mounts(
    tmp_path: Path, capsys: Capture
) -> None:
    made = enrolled_deployment(tmp_path, ["alice", "bob"], days_ago=1)
    mounts, down = tmp_path / "mounts", f"cmq://localhost:{free_port()}"
    result(capsys, made, "identity", "mount", "bob", mounts / "bob")
    shutil.copytree(made.home, tmp_path / "backup")
    result(capsys, made, "ca", "revoke", "alice")
    revoked = made.authority.revocation_list().serials
    renew = ["ca", "renew", "--url", down, "--mounts", mounts]
    result(capsys, made, *renew, status=1)
    shutil.rmtree(made.home)
    (tmp_path / "backup").rename(made.home)
    result(capsys, made, *renew, status=1)
    assert made.authority.revocation_list().serials == revoked
    assert files.read_crls(mounts / "bob") == (made.authority.revocation_list().der,)


def test_nothing_but_its_own_commands_stops_when_the_administrator_has_expired(
    tmp_path: Path, capsys: Capture
) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=21, founded_days_ago=800)
    with background_broker(made, on=taking_crls()) as broker:

        def passes() -> None:
            with sync.connect(broker.url, identity=made.identity("alice")) as alice:
                alice.register_key()
                alice.sender("alice").send(b"x")

        passes()
        done = result(capsys, made, "ca", "renew", "--url", broker.url)
        assert ("renewed", "alice") in {(one["result"], one["name"]) for one in done["requests"]}
        passes()
        assert days_left(certificate_of(made, "alice")) == 30
        status = ["status", "--url", broker.url, "--home", str(made.home)]
        assert run(status) == 5
        assert "identity renew admin" in capsys.readouterr().err
        result(capsys, made, "identity", "renew", "admin")
        assert run(status) == 0


@pytest.mark.parametrize(("reason", "count"), [("keyCompromise", 2), ("superseded", 1)])
def test_revoking_a_former_file_revokes_its_renewals(
    tmp_path: Path, capsys: Capture, reason: str, count: int
) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=21)
    renewing.decide(made.authority, request_of(made, "alice", now_ms()), now_ms())
    file = made.identity("alice") / "cert.pem"
    assert len(result(capsys, made, "ca", "revoke", file, "--reason", reason)["revoked"]) == count


@pytest.mark.parametrize("named", [0, 1])
def test_superseding_a_replaced_key_revokes_all_its_certificates(
    tmp_path: Path, capsys: Capture, named: int
) -> None:
    made = enrolled_deployment(tmp_path, ["alice", "bob"], days_ago=21)
    renewing.decide(made.authority, request_of(made, "alice", now_ms()), now_ms())
    old = [each["serial"] for each in result(capsys, made, "ca", "list", "alice")]
    result(capsys, made, "identity", "renew", "alice", "--new-key")
    done = result(capsys, made, "ca", "revoke", old[named], "--reason", "superseded")
    assert sorted(each["serial"] for each in done["revoked"]) == sorted(old)


@pytest.mark.parametrize("has_returned", [False, True])
def test_a_repeated_change_of_key_also_names_the_key_that_is_still_in_use(
    tmp_path: Path, capsys: Capture, has_returned: bool
) -> None:
    made = make_deployment(tmp_path, ["alice"])
    result(capsys, made, "identity", "renew", "alice")
    unused = result(capsys, made, "identity", "renew", "alice", "--new-key")["serial"]
    if has_returned:
        result(capsys, made, "ca", "revoke", unused)

    assert run(["identity", "renew", "alice", "--new-key", "--home", str(made.home)]) == 0
    advice = capsys.readouterr().out.split("ciphermq ca revoke ")[1]
    result(capsys, made, "ca", "revoke", *advice.split(" --reason")[0].split())

    listed = result(capsys, made, "ca", "list", "alice")
    assert [each["status"] == "valid" for each in listed] == [False, False, False, True]


def test_a_change_of_key_names_the_old_serial_and_warns_of_the_new_one(
    tmp_path: Path, capsys: Capture
) -> None:
    made = make_deployment(tmp_path, ["alice"])

    def said(*words: str) -> Any:
        capsys.readouterr()
        assert run([*words, "--home", str(made.home)]) == 0
        return capsys.readouterr()

    def serial() -> str:
        return names.format_serial(files.read_certificate(made.identity("alice")).serial_number)

    old = serial()
    assert (
        f"ca revoke {old} --reason superseded --home"
        in said("identity", "renew", "alice", "--new-key").out
    )
    assert "newest" not in said("ca", "revoke", old, "--reason", "superseded").err
    assert "newest" in said("ca", "revoke", serial(), "--reason", "superseded").err
    # After a revocation, as for a stolen key, no old key is left to retire.
    assert "ca revoke" not in said("identity", "renew", "alice", "--new-key").out


def test_identity_renew_takes_several_names_or_all_that_expire(
    tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    made = make_deployment(tmp_path, at_ms=ago(500))
    ages = {"young": 100, "due": 250, "away": 360, "late": 380, "retired": 400, "revoked": 300}
    for name, days in ages.items():
        made.add(name, at_ms=ago(days))
    made.revoke("revoked")
    elsewhere = made.identity("away").rename(tmp_path / "elsewhere")

    def renewed(*words: str, status: int = 0) -> list[str]:
        found = result(capsys, made, "identity", "renew", *words, status=status)
        return [each["name"] for each in found]

    assert renewed("--expiring", "young", "due") == ["due"]
    assert renewed("--expiring") == ["away", "late"]
    assert renewed("--expiring") == []
    result(capsys, made, "identity", "import", "away.signed", "--to", elsewhere)
    assert days_left(files.read_certificate(elsewhere)) == 365
    assert renewed("revoked", "young", "nobody", "retired", status=1) == ["young", "retired"]
    serial = result(capsys, made, "identity", "renew", "young")["serial"]
    assert serial == names.format_serial(certificate_of(made, "young").serial_number)
    for bad in ([], ["due", "late", "--new-key"], ["due", "late", "--out", "a"], ["due", "away"]):
        result(capsys, made, "identity", "renew", *bad, status=2)


def test_the_renewal_timer_is_hourly_and_needs_a_passphrase_source(
    tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / "my CA"
    authority = Authority.create(home / "ca", passphrase="secret", now_ms=now_ms(), cost=CHEAP)
    authority.enrol(lambda _: Enrolment(("alice",)))
    words = ["service", "install", "renewal", "--home", str(home), "--directory", str(tmp_path)]
    words += ["--url", "cmq://queue.example.org:7443", "--mounts", str(tmp_path)]
    assert run(words) == 2
    assert "--passphrase-file" in capsys.readouterr().err
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE_COMMAND", 'cat "100%"')
    assert run([*words, "--print"]) == 0
    assert 'Environment="CIPHERMQ_PASSPHRASE_COMMAND=cat \\"100%%\\""' in capsys.readouterr().out
    with monkeypatch.context() as patch:
        patch.setenv("CIPHERMQ_PASSPHRASE", "secret")  # the unit won't have it
        for command, status in {"false": 4, "echo mistyped": 2}.items():
            patch.setenv("CIPHERMQ_PASSPHRASE_COMMAND", command)
            assert run(words) == status
            assert "CIPHERMQ_PASSPHRASE_COMMAND" in capsys.readouterr().err
        patch.setenv("CIPHERMQ_PASSPHRASE_COMMAND", "echo secret")
        (units := tmp_path / "units").mkdir()
        assert run([*words, "--directory", str(units)]) == 0
    (secret := tmp_path / "passphrase").write_text("mistyped\n")
    assert run([*words, "--passphrase-file", str(secret)]) == 2
    assert str(secret) in capsys.readouterr().err
    assert not (tmp_path / "ciphermq-renewal.timer").exists()
    secret.write_text("secret\n")
    assert run([*words, "--passphrase-file", str(secret)]) == 0
    assert "systemctl enable --now ciphermq-renewal.timer" in capsys.readouterr().out
    unit = verified(tmp_path / "ciphermq-renewal.service")
    assert (unit["User"], unit["LoadCredential"]) == (USER, f"passphrase:{secret}")
    assert unit["ReadWritePaths"] == f'"{home}/ca" {tmp_path}'
    assert f' ca renew --home "{home}" --url cmq://queue.example.org:7443 ' in unit["ExecStart"]
    assert "OnCalendar=hourly" in (tmp_path / "ciphermq-renewal.timer").read_text()


@pytest.mark.parametrize("when", ["during the command", "before the log was rotated"])
def test_no_renewal_escapes_a_revocation(
    tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch, when: str
) -> None:
    made = enrolled_deployment(tmp_path, ["alice"], days_ago=21)
    request, issue_crl = request_of(made, "alice", now_ms()), Authority.issue_crl

    def after_the_timer(self: Authority, **options: Any) -> Any:
        renewing.decide(made.authority, request, now_ms())
        return issue_crl(self, **options)

    if when == "during the command":
        monkeypatch.setattr(Authority, "issue_crl", after_the_timer)
    else:
        renewing.decide(made.authority, request, now_ms())
        (made.ca_dir / renewing.LOG).unlink()
    revoked = result(capsys, made, "ca", "revoke", made.identity("alice") / "cert.pem")["revoked"]
    serials = {each.certificate.serial_number for each in made.authority.issued_to("alice")}
    assert [each["already"] for each in revoked] == [False, False]
    assert made.authority.revocation_list().serials == serials


def test_what_a_recovery_leaves_out_is_named(tmp_path: Path, capsys: Capture) -> None:
    made = enrolled_deployment(tmp_path, ["alice", "bob"], days_ago=61)
    result(capsys, made, "identity", "renew", "bob", "--out", tmp_path)
    (empty := tmp_path / "mounts").mkdir()
    home, down = ["--home", str(made.home)], f"cmq://localhost:{free_port()}"
    assert run(["identity", "renew", "--expiring", *home]) == 0
    assert "identity renew alice --out" in capsys.readouterr().err
    assert run(["ca", "renew", "--recover", "--url", down, "--mounts", str(empty), *home]) == 1
    said = capsys.readouterr().err
    assert "identity renew alice --out" in said
    assert f"no certificate is in {empty}" in said
