"""`ciphermq ca revoke`, `ca list` and `ca crl`: what they do, say, and leave alone."""

from __future__ import annotations

import re
import shlex
import shutil
import threading
from pathlib import Path
from typing import Any

import pytest

from ciphermq.cli.main import run
from ciphermq.crypto.pki import names, pem
from ciphermq.crypto.pki.authority import Authority, CaDirectory, Policy
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.identity import renewed_mounts
from ciphermq.identity.identity import Identity
from ciphermq.server.assembly import check_dates
from ciphermq.server.settings import load_server_settings
from cli.live import copied_deployment
from cli.stored import refused_start, run_json
from support.queues.deployment import Deployment, make_deployment, now_ms
from support.security.odd_certificates import DAY_MS
from support.waiting import TIMEOUT

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def deployment(
    tmp_path_factory: pytest.TempPathFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Deployment:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    for name in ("CIPHERMQ_PASSPHRASE", "CIPHERMQ_IDENTITY"):
        monkeypatch.delenv(name, raising=False)
    made = copied_deployment(tmp_path_factory, tmp_path, "alice", "bob", port=7443)
    monkeypatch.setenv("CIPHERMQ_HOME", str(made.home))
    return made


def said(capsys: Capture, status: int, *words: str) -> tuple[str, str]:
    capsys.readouterr()
    assert run([*words]) == status
    return capsys.readouterr()


def number(deployment: Deployment) -> int:
    return CaDirectory(deployment.ca_dir).revocation_list().number


def test_a_client_is_revoked_everywhere_here(deployment: Deployment, capsys: Capture) -> None:
    assert run(["identity", "renew", "alice"]) == 0
    status, done = run_json(capsys, "ca", "revoke", "alice", "--reason", "keyCompromise")
    assert status == 0
    assert [(row["name"], row["use"], row["already"]) for row in done["revoked"]] == [
        ("alice", "client", False)
    ] * 2
    assert (done["revocation_list"]["number"], done["revocation_list"]["revoked"]) == (2, 2)
    newest = CaDirectory(deployment.ca_dir).revocation_list()
    assert {names.format_serial(serial) for serial in newest.serials} == {
        row["serial"] for row in done["revoked"]
    }
    directories = [deployment.server_dir, *map(deployment.identity, ("admin", "alice", "bob"))]
    assert sorted(done["installed"]) == sorted(map(str, directories))
    for directory in directories:
        assert pem.blocks("X509 CRL", (directory / "crl.pem").read_bytes()) == (newest.der,)


def test_revoke_prints_the_serial_the_crl_and_where_it_was_installed(
    deployment: Deployment, capsys: Capture
) -> None:
    serial = Identity.load(deployment.identity("alice")).certificate.serial_number
    out, err = said(capsys, 0, "ca", "revoke", "alice")
    assert names.format_serial(serial) in out
    assert "CRL 2" in out
    assert f"{deployment.server_dir}\n" in out
    assert str(deployment.ca_dir / "crl.pem") in out
    (warning,) = err.splitlines()
    assert "waiting messages of alice become unreadable" in warning
    assert "`ciphermq peek QUEUE --all`" in warning
    assert said(capsys, 0, "ca", "revoke", "alice")[1] == ""


def test_a_repeated_revocation_changes_nothing_but_installs_the_crl(
    deployment: Deployment, capsys: Capture
) -> None:
    before = (deployment.server_dir / "crl.pem").read_bytes()
    assert run(["ca", "revoke", "alice"]) == 0
    # Put the old CRL back, as if the command had been stopped before it installed the new one.
    (deployment.server_dir / "crl.pem").write_bytes(before)
    out, _ = said(capsys, 0, "ca", "revoke", "alice")
    assert "already" in out
    assert "CRL 2" in out
    assert number(deployment) == 2
    assert (deployment.server_dir / "crl.pem").read_bytes() != before
    status, done = run_json(capsys, "ca", "revoke", "alice", "bob")
    assert status == 0
    assert [row["already"] for row in done["revoked"]] == [True, False]
    assert (done["revocation_list"]["number"], done["revocation_list"]["revoked"]) == (3, 2)


@pytest.mark.parametrize(
    ("words", "status", "why"),
    [
        (["alice", "nobody"], 2, "'nobody'"),
        (["0123456789abcdef"], 2, "ciphermq ca list"),
        (["alice", "--reason", "spite"], 2, "keyCompromise"),
        (["deployment/identities/alice/ca.crt"], 5, "ca.crt"),
    ],
)
def test_an_invalid_argument_revokes_nothing(
    deployment: Deployment, capsys: Capture, words: list[str], status: int, why: str
) -> None:
    out, err = said(capsys, status, "ca", "revoke", *words)
    assert out == ""
    assert why in err
    assert number(deployment) == 1


def test_one_certificate_by_serial_or_file_leaves_the_others(
    deployment: Deployment, capsys: Capture
) -> None:
    older = Identity.load(deployment.identity("alice")).certificate.serial_number
    assert run(["identity", "renew", "alice"]) == 0
    newer = Identity.load(deployment.identity("alice")).certificate.serial_number
    _, err = said(capsys, 0, "ca", "revoke", names.format_serial(older), "--reason", "superseded")
    assert names.format_serial(newer) in err
    rows = {row["serial"]: row for row in run_json(capsys, "ca", "list", "alice")[1]}
    revoked = rows[names.format_serial(older)]
    assert (revoked["status"], revoked["reason"]) == ("revoked", "superseded")
    assert rows[names.format_serial(newer)]["status"] == "valid"
    file = deployment.identity("alice") / "cert.pem"
    _, err = said(capsys, 0, "ca", "revoke", str(file))
    assert "still has a valid certificate" not in err
    rows = {row["serial"]: row for row in run_json(capsys, "ca", "list", "alice")[1]}
    assert rows[names.format_serial(newer)]["status"] == "revoked"


def test_revoking_the_broker_or_the_administrator_gets_a_warning(
    deployment: Deployment, capsys: Capture
) -> None:
    server = str(deployment.server_dir / "server.crt")
    _, err = said(capsys, 0, "ca", "revoke", server, "admin")
    assert "`ciphermq ca server`" in err
    assert "administrator" in err


def test_ca_list_shows_each_certificate_with_its_status(
    deployment: Deployment, capsys: Capture
) -> None:
    assert run(["ca", "revoke", "bob", "--reason", "keyCompromise"]) == 0
    assert run(["ca", "revoke", "eadbeef", "--unknown"]) == 0
    status, rows = run_json(capsys, "ca", "list")
    assert status == 0
    assert [(row["name"], row["use"], row["status"], row["reason"]) for row in rows] == [
        ("CipherMQ server", "server", "valid", None),
        ("admin", "client", "valid", None),
        ("alice", "client", "valid", None),
        ("bob", "client", "revoked", "keyCompromise"),
        (None, None, "revoked", None),
    ]
    assert rows[4]["serial"] == "0eadbeef"
    out, _ = said(capsys, 0, "ca", "list")
    assert "(keyCompromise)" in out
    assert rows[0]["serial"] in out
    out, _ = said(capsys, 0, "ca", "list", "alice")
    assert len(out.splitlines()) == 2


def statuses(capsys: Capture) -> dict[str, str]:
    return {entry["name"]: entry["status"] for entry in run_json(capsys, "identity", "list")[1]}


def test_an_identity_says_that_it_is_revoked(deployment: Deployment, capsys: Capture) -> None:
    assert run(["ca", "revoke", "alice"]) == 0
    assert statuses(capsys) == {"admin": "ok", "alice": "revoked", "bob": "ok"}
    out, err = said(capsys, 0, "identity", "show", "alice")
    assert re.search(r"^status +revoked$", out, re.MULTILINE)
    assert "revoked" in err
    status, shown = run_json(capsys, "identity", "show", "alice")
    assert (status, shown["status"]) == (0, "revoked")
    assert "`ciphermq identity renew alice --new-key`" in shown["warnings"][0]
    assert run(["identity", "renew", "alice", "--new-key"]) == 0
    assert statuses(capsys)["alice"] == "ok"


def test_only_a_crl_of_the_identitys_own_ca_revokes_it(
    deployment: Deployment, capsys: Capture, tmp_path: Path
) -> None:
    serial = Identity.load(deployment.identity("alice")).certificate.serial_number
    foreign = make_deployment(tmp_path / "other", [])
    foreign.authority.issue_crl(now_ms=now_ms(), revoke=[serial])
    file = deployment.identity("alice") / "crl.pem"
    own = file.read_bytes()
    file.write_bytes((foreign.ca_dir / "crl.pem").read_bytes())
    assert statuses(capsys)["alice"] == "see warnings"
    # The identity's own file counts, whatever the CA has issued since.
    assert run(["ca", "revoke", "alice"]) == 0
    assert statuses(capsys)["alice"] == "revoked"
    file.write_bytes(own)
    assert statuses(capsys)["alice"] == "ok"


def test_a_remote_identitys_status_comes_from_the_ca(
    deployment: Deployment, capsys: Capture
) -> None:
    shutil.rmtree(deployment.identity("alice"))
    assert statuses(capsys)["alice"] == "elsewhere"
    assert run(["ca", "revoke", "alice"]) == 0
    assert statuses(capsys)["alice"] == "revoked"


def test_a_revoked_client_is_renewed_only_with_a_new_key(
    deployment: Deployment, capsys: Capture
) -> None:
    assert run(["ca", "revoke", "alice"]) == 0
    for words in (["alice"], ["alice", "--out", "alice.signed"]):
        _, err = said(capsys, 2, "identity", "renew", *words)
        assert "revoked" in err
    assert run(["identity", "renew", "alice", "--new-key"]) == 0


def test_two_commands_at_once_leave_the_newer_crl(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second command is done before the first has distributed its CRL."""
    issue = Authority.issue_crl
    inner = []

    def overtaken(self: Authority, **what: Any) -> RevocationList:
        made = issue(self, **what)
        if not inner:
            inner.append(True)
            inner.append(run(["ca", "revoke", "bob"]) == 0)
        return made

    monkeypatch.setattr(Authority, "issue_crl", overtaken)
    assert run(["ca", "revoke", "alice"]) == 0
    assert inner == [True, True]
    newest = CaDirectory(deployment.ca_dir).revocation_list()
    assert (newest.number, len(newest.serials)) == (3, 2)
    for directory in (deployment.server_dir, deployment.identity("alice")):
        assert pem.blocks("X509 CRL", (directory / "crl.pem").read_bytes()) == (newest.der,)


def test_nobody_else_issues_a_crl_while_one_is_distributed(deployment: Deployment) -> None:
    with CaDirectory(deployment.ca_dir).newest_crl() as newest:
        other = threading.Thread(target=run, args=(["ca", "crl"],))
        other.start()
        other.join(0.3)
        assert number(deployment) == newest.number
    other.join(TIMEOUT)
    assert number(deployment) == newest.number + 1


def test_a_failed_copy_of_the_crl_is_reported_and_the_others_are_made(
    deployment: Deployment, capsys: Capture
) -> None:
    home, other = deployment.identity("alice"), deployment.identity("bob")
    (home / "identity.toml").write_text("name = = ")  # alice must still get the CRL
    (other / "trust.json").write_text("damaged")
    out, err = said(capsys, 2, "ca", "revoke", "alice")
    assert "alice" in out
    assert "CRL 2" in out
    assert f"{other} (" in err
    assert "repeat" in err
    for directory in (deployment.server_dir, home):
        newest = CaDirectory(deployment.ca_dir).revocation_list()
        assert pem.blocks("X509 CRL", (directory / "crl.pem").read_bytes()) == (newest.der,)
    (other / "trust.json").unlink()
    out, _ = said(capsys, 0, "ca", "revoke", "alice")
    assert str(other) in out


@pytest.mark.parametrize("command", [("crl",), ("revoke", "bob")])
@pytest.mark.parametrize("later_crls", [0, 2])
def test_a_ca_from_a_backup_undoes_no_revocation(
    deployment: Deployment,
    tmp_path: Path,
    capsys: Capture,
    command: tuple[str, ...],
    later_crls: int,
) -> None:
    shutil.copytree(deployment.ca_dir, tmp_path / "backup")
    said(capsys, 0, "ca", "revoke", "alice")
    for _ in range(later_crls):
        said(capsys, 0, "ca", "crl")
    forgotten = CaDirectory(deployment.ca_dir).revocation_list()
    shutil.rmtree(deployment.ca_dir)
    (tmp_path / "backup").rename(deployment.ca_dir)
    restored = CaDirectory(deployment.ca_dir)
    assert renewed_mounts.update(deployment.server_dir, restored) == []

    _, err = said(capsys, 0, "ca", *command)
    assert err.count("revocations added: 1") == 1
    newest = restored.revocation_list()
    assert newest.number > forgotten.number
    assert newest.serials >= forgotten.serials
    for directory in (deployment.server_dir, deployment.identity("admin")):
        assert pem.blocks("X509 CRL", (directory / "crl.pem").read_bytes()) == (newest.der,)
    assert "forgotten" not in said(capsys, 0, "ca", "crl")[1]


@pytest.mark.parametrize("is_trusted", [True, False])
def test_the_broker_keeps_the_crl_of_a_second_ca_that_it_trusts(
    deployment: Deployment, tmp_path: Path, capsys: Capture, is_trusted: bool
) -> None:
    second = make_deployment(tmp_path / "next", [])
    for name in ("crl.pem", "ca.crt") if is_trusted else ("crl.pem",):
        with (deployment.server_dir / name).open("ab") as file:
            file.write((second.ca_dir / name).read_bytes())
    said(capsys, 0, "ca", "revoke", "alice")
    kept = [second, deployment] if is_trusted else [deployment]
    assert pem.blocks("X509 CRL", (deployment.server_dir / "crl.pem").read_bytes()) == tuple(
        CaDirectory(each.ca_dir).revocation_list().der for each in kept
    )


# --- how long a CRL is valid ----------------------------------------------------------------------


def days_left(deployment: Deployment, directory: Path) -> float:
    (der,) = pem.blocks("X509 CRL", (directory / "crl.pem").read_bytes())
    crl = RevocationList(der, [deployment.authority.certificate])
    return (crl.next_update_ms - now_ms()) / DAY_MS


def test_a_shorter_life_is_chosen_once(deployment: Deployment, capsys: Capture) -> None:
    assert days_left(deployment, deployment.server_dir) > 390
    said(capsys, 0, "ca", "crl", "--days", "7")
    assert 6.9 < days_left(deployment, deployment.server_dir) <= 7
    said(capsys, 0, "ca", "revoke", "alice")
    assert 6.9 < days_left(deployment, deployment.server_dir) <= 7
    said(capsys, 0, "ca", "crl", "--days", "0")
    assert days_left(deployment, deployment.server_dir) > 390
    _, err = said(capsys, 2, "ca", "crl", "--days", "99999")
    assert "--days 99999" in err


def test_a_certificate_that_outlives_the_crl_renews_it(
    deployment: Deployment, capsys: Capture
) -> None:
    """The first release issued CRLs for 30 days. The new CRL is copied to all who need it."""
    deployment.issue_short_list(now_ms() - 60 * DAY_MS)
    deployment.authority.choose(Policy())
    out, err = said(capsys, 0, "identity", "add", "carol")
    assert "carol" in out
    assert str(deployment.ca_dir / "crl.pem") in err
    for directory in (deployment.server_dir, *map(deployment.identity, ("alice", "carol"))):
        assert days_left(deployment, directory) > 390
    _, err = said(capsys, 0, "identity", "add", "dave", "--no-passphrase")
    assert err == ""


def test_an_expired_crl_is_renewed_by_the_command_that_the_server_names(
    deployment: Deployment, capsys: Capture
) -> None:
    deployment.issue_short_list(now_ms() - 60 * DAY_MS)
    deployment.authority.choose(Policy())
    ended = (deployment.ca_dir / "crl.pem").read_bytes()
    (deployment.server_dir / "crl.pem").write_bytes(ended)
    status, err = refused_start(capsys, deployment.config)
    assert status == 5
    command = re.search("`ciphermq (.*)`", err)
    assert command is not None
    said(capsys, 0, *shlex.split(command.group(1)))
    check_dates(load_server_settings(deployment.config))
