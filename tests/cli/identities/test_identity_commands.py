"""`ciphermq identity` and `ciphermq ca`: made here or elsewhere, moved, renewed, looked at."""

from __future__ import annotations

import os
import re
import time
from datetime import datetime
from pathlib import Path

import pytest
from cryptography import x509

from ciphermq._common import limits
from ciphermq.cli.main import run
from ciphermq.crypto import key_records
from ciphermq.crypto.keystore.passphrase import CHEAP
from ciphermq.crypto.pki import names
from ciphermq.crypto.pki.authority import CaDirectory
from ciphermq.crypto.pki.names import format_serial
from ciphermq.crypto.pki.verify import key_sha256
from ciphermq.deployment import make
from ciphermq.errors import PassphraseError
from ciphermq.identity.identity import Identity
from ciphermq.protocol.suites import Suite
from cli.live import copied_deployment
from cli.stored import run_json
from support.machine.modes import mode_of
from support.queues.deployment import Deployment, now_ms
from support.security import odd_certificates as odd
from support.user.terminal import Terminal

pytestmark = pytest.mark.extended

Capture = pytest.CaptureFixture[str]


@pytest.fixture
def deployment(
    tmp_path_factory: pytest.TempPathFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Deployment:
    """A deployment with alice, on a machine without other identities."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    for name in ("CIPHERMQ_PASSPHRASE", "CIPHERMQ_IDENTITY_PASSPHRASE", "CIPHERMQ_IDENTITY"):
        monkeypatch.delenv(name, raising=False)
    made = copied_deployment(tmp_path_factory, tmp_path, "alice", port=7443)
    monkeypatch.setenv("CIPHERMQ_HOME", str(made.home))
    return made


@pytest.fixture
def laptop(tmp_path: Path, deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where a client keeps its own identities; no deployment is known there."""
    return tmp_path / "config" / "ciphermq" / "identities"


def leave_deployment(monkeypatch: pytest.MonkeyPatch) -> None:
    """From now on, commands run on the client's machine."""
    monkeypatch.delenv("CIPHERMQ_HOME")


def wait(monkeypatch: pytest.MonkeyPatch, days: float) -> None:
    """From now on it is so many days later."""
    now = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: now() + int(days * limits.DAY) * 10**9)


def says(capsys: Capture, *words: object) -> str:
    """What a command that must succeed prints for people."""
    capsys.readouterr()
    assert run([*map(str, words)]) == 0
    return capsys.readouterr().out


def refuses(capsys: Capture, status: int, *words: object) -> str:
    """What a command that must fail says is wrong."""
    capsys.readouterr()
    assert run([*map(str, words)]) == status
    out, err = capsys.readouterr()
    assert out == ""
    assert err.startswith("ciphermq: ")
    assert err.count("\n") == 1
    return err


# --- add ------------------------------------------------------------------------------------------


def test_a_new_identity_has_all_its_parts(deployment: Deployment, capsys: Capture) -> None:
    status, (made,) = run_json(capsys, "identity", "add", "bob")
    assert status == 0
    bob = Identity.load(deployment.identity("bob"))
    assert made["name"] == bob.name == "bob"
    assert made["url"] == bob.url == "cmq://localhost:7443"
    assert bob.suite is bob.current_key.suite is Suite.MLKEM768_X25519
    assert names.client_id_of(bob.certificate) == "bob"
    assert names.may_sign(bob.certificate)
    days = bob.certificate.not_valid_after_utc - bob.certificate.not_valid_before_utc
    assert days.total_seconds() == 365 * limits.DAY + limits.CLOCK_SKEW
    assert mode_of(bob.path / "key.pem") == 0o600
    assert not made["encrypted"]


def test_without_a_terminal_one_line_says_that_keys_have_no_passphrase(
    deployment: Deployment, capsys: Capture
) -> None:
    assert run(["identity", "add", "bob", "carol"]) == 0
    (warning,) = capsys.readouterr().err.splitlines()
    assert all(value in warning for value in ("'bob'", "'carol'", "passphrase"))
    assert run(["identity", "add", "dave", "--no-passphrase"]) == 0
    assert capsys.readouterr().err == ""


def test_add_makes_several_identities_and_prints_the_next_step(
    deployment: Deployment, capsys: Capture
) -> None:
    said = says(capsys, "identity", "add", "bob", "carol", "--suite", "x25519")
    assert str(deployment.identity("bob")) in said
    assert str(deployment.identity("carol")) in said
    assert "ciphermq receive --identity carol\n" in said
    assert deployment.load("carol").current_key.suite is Suite.X25519


@pytest.mark.long
def test_keys_are_encrypted_when_there_is_a_passphrase(
    deployment: Deployment, capsys: Capture, tmp_path: Path
) -> None:
    (tmp_path / "phrase").write_text("bob's own\n")
    status, (made,) = run_json(
        capsys, "identity", "add", "bob", "--identity-passphrase-file", tmp_path / "phrase"
    )
    assert (status, made["encrypted"]) == (0, True)
    assert Identity.load(deployment.identity("bob"), "bob's own").name == "bob"
    with pytest.raises(PassphraseError):
        Identity.load(deployment.identity("bob"), "another")


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (["alice"], f"identities{os.sep}alice"),
        (["admin"], f"deployment{os.sep}admin"),
        (["dead.letters"], "'dead.'"),
        ([".."], "'..'"),
        (["../bob"], "'../bob'"),
        (["a b"], "'a b'"),
        (["bob", "--suite", "rsa"], "MLKEM768_X25519, X25519, P256"),
        (["bob", "--url", "http://localhost"], "cmq://"),
    ],
)
def test_a_refused_add_issues_no_certificate(
    deployment: Deployment, capsys: Capture, words: list[str], named: str
) -> None:
    before = {item.certificate for item in deployment.authority.issued()}
    assert named in refuses(capsys, 2, "identity", "add", *words)
    assert {item.certificate for item in deployment.authority.issued()} == before
    assert not deployment.identity("bob").exists()


def test_a_name_whose_key_is_elsewhere_is_not_given_away(
    deployment: Deployment, capsys: Capture
) -> None:
    deployment.identity("alice").rename(deployment.home / "moved")
    assert "another key" in refuses(capsys, 2, "identity", "add", "alice")
    says(capsys, "identity", "add", "alice", "--replace")
    assert deployment.load("alice").name == "alice"


def test_add_without_a_deployment_names_the_missing_ca(
    deployment: Deployment, capsys: Capture, tmp_path: Path
) -> None:
    said = refuses(capsys, 2, "identity", "add", "bob", "--home", tmp_path / "nowhere")
    assert str(tmp_path / "nowhere" / "ca") in said
    said = refuses(
        capsys, 2, "identity", "add", "bob", "--home", tmp_path / "x", "--url", "cmq://h"
    )
    assert str(tmp_path / "x" / "ca") in said


# --- list and show --------------------------------------------------------------------------------


def test_the_list_has_each_identitys_status(
    deployment: Deployment, capsys: Capture, laptop: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deployment.add("brief", lifetime=29 * limits.DAY)
    deployment.add("past", lifetime=-60)
    says(capsys, "identity", "request", "carol", "--to", laptop / "carol")
    deployment.authority.sign_request(odd.request("dave"), now_ms=now_ms())
    wait(monkeypatch, days=25)
    status, found = run_json(capsys, "identity", "list")
    assert status == 0
    assert {entry["name"]: entry["status"] for entry in found} == {
        "admin": "ok",
        "alice": "ok",
        "brief": "see warnings",
        "past": "expired",
        "carol": "waits for its certificate",
        "dave": "elsewhere",
    }
    said = says(capsys, "identity", "list")
    assert len(said.splitlines()) == 7
    (deployment.identity("brief") / "sealing" / "keys.json").write_text("{")
    status, found = run_json(capsys, "identity", "list")
    (damaged,) = [entry for entry in found if entry["name"] == "brief"]
    assert (status, len(found), damaged["status"]) == (0, 6, "unusable")
    assert "keys.json" in damaged["warnings"][0]
    assert "waits for its certificate" in said


def test_show_opens_no_key(deployment: Deployment, capsys: Capture) -> None:
    path = deployment.add("bob", passphrase="mine")
    status, shown = run_json(capsys, "identity", "show", "bob")
    assert status == 0
    assert shown["encrypted"]
    assert shown["directory"] == str(path)
    bob = Identity.load(path, "mine")
    assert shown["sealing_keys"] == [bob.current_key.key_id.hex()]
    assert shown["serial"] == format_serial(bob.certificate.serial_number)
    end = datetime.fromisoformat(shown["not_after"])
    assert end == bob.certificate.not_valid_after_utc
    bob.rotate_key(now_ms())
    status, shown = run_json(capsys, "identity", "show", str(path))
    assert shown["sealing_keys"][0] == bob.current_key.key_id.hex()
    assert shown["key_record_version"] > 0


def test_show_warns_of_an_expiring_certificate(
    deployment: Deployment, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    wait(monkeypatch, days=337)
    assert run(["identity", "show", "alice"]) == 0
    said = capsys.readouterr().err
    assert re.search(r"\b2\d days", said)
    assert "`ciphermq identity renew alice`" in said
    assert "'nobody'" in refuses(capsys, 2, "identity", "show", "nobody")


# --- export and import ----------------------------------------------------------------------------


@pytest.mark.long
def test_one_file_is_all_that_another_machine_needs(
    deployment: Deployment,
    capsys: Capture,
    laptop: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / "phrase").write_text("for the road")
    words = ["identity", "export", "alice", "a.file", "--passphrase-file", tmp_path / "phrase"]
    status, done = run_json(capsys, *words)
    assert (status, done) == (
        0,
        {"file": "a.file", "encrypted": True, "keys_in_clear": False},
    )
    assert mode_of(Path("a.file")) == 0o600
    assert "a.file" in refuses(capsys, 2, *words)
    leave_deployment(monkeypatch)
    assert "--passphrase-file" in refuses(capsys, 2, "identity", "import", "a.file")
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE", "for the toad")
    assert "wrong" in refuses(capsys, 2, "identity", "import", "a.file")
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE", "for the road")
    status, taken = run_json(capsys, "identity", "import", "a.file")
    assert status == 0
    assert taken["directory"] == str(laptop / "alice")
    authority = deployment.authority.certificate
    assert taken["authority_fingerprint"] == authority.fingerprint(odd.hashes.SHA256()).hex()
    assert Identity.load(laptop / "alice").certificate == deployment.load("alice").certificate
    assert str(laptop / "alice") in refuses(capsys, 2, "identity", "import", "a.file")


def test_an_export_of_unencrypted_keys_warns(deployment: Deployment, capsys: Capture) -> None:
    assert run(["identity", "export", "alice"]) == 0
    out, err = capsys.readouterr()
    assert "not encrypted" in err
    assert "ciphermq identity import alice.identity" in out
    said = says(capsys, "identity", "import", "alice.identity", "--to", "there")
    assert "`ciphermq ca status`" in said
    assert Identity.load(Path("there")).name == "alice"


@pytest.mark.parametrize("content", [b"", b"hello", b"-----BEGIN CIPHERMQ IDENTITY-----\nAAAA"])
def test_importing_a_file_that_is_not_an_identity_is_refused(
    deployment: Deployment, capsys: Capture, laptop: Path, content: bytes
) -> None:
    Path("odd").write_bytes(content)
    refuses(capsys, 2, "identity", "import", "odd")
    refuses(capsys, 2, "identity", "import", "missing")
    assert not laptop.exists()


# --- request and sign -----------------------------------------------------------------------------


def test_request_sign_and_import_move_no_private_key(
    deployment: Deployment, capsys: Capture, laptop: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE", "carol's own")
    home = deployment.home
    leave_deployment(monkeypatch)
    said = says(capsys, "identity", "request", "carol")
    assert "ciphermq ca sign carol.request" in said
    assert "ciphermq identity import carol.signed" in said
    asked = said
    assert b"PRIVATE" not in Path("carol.request").read_bytes()
    said = refuses(capsys, 2, "identity", "request", "carol")
    assert "carol.request" in said

    monkeypatch.delenv("CIPHERMQ_PASSPHRASE")
    status, done = run_json(capsys, "ca", "sign", "carol.request", "--home", home)
    assert key_records.fingerprint(bytes.fromhex(done["certificate_key"])) in asked
    assert (status, done["name"], done["file"]) == (0, "carol", "carol.signed")
    assert b"PRIVATE" not in Path("carol.signed").read_bytes()

    said = says(capsys, "identity", "import", "carol.signed")
    assert str(laptop / "carol") in said
    carol = Identity.load(laptop / "carol", "carol's own")
    carol.check(now_ms())
    assert carol.url == "cmq://localhost:7443"


def test_a_renewal_by_request_keeps_the_key(
    deployment: Deployment, capsys: Capture, laptop: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = deployment.home
    leave_deployment(monkeypatch)
    says(capsys, "identity", "request", "carol")
    says(capsys, "ca", "sign", "carol.request", "--home", home)
    says(capsys, "identity", "import", "carol.signed")
    before = Identity.load(laptop / "carol").certificate
    said = says(capsys, "identity", "request", "carol", "again")
    assert "already" in said
    says(capsys, "ca", "sign", "again", "again.signed", "--home", home)
    says(capsys, "identity", "import", "again.signed")
    after = Identity.load(laptop / "carol").certificate
    assert after.public_key() == before.public_key()
    assert after.serial_number != before.serial_number


def test_importing_an_answer_needs_the_directory_of_its_request(
    deployment: Deployment, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    says(capsys, "identity", "request", "carol", "--to", "elsewhere")
    says(capsys, "ca", "sign", "carol.request")
    assert "'carol'" in refuses(capsys, 2, "identity", "import", "carol.signed")
    says(capsys, "identity", "import", "carol.signed", "--to", "elsewhere")


def test_the_ca_refuses_a_conflicting_or_malformed_request(
    deployment: Deployment, capsys: Capture
) -> None:
    def request_file(request: x509.CertificateSigningRequest) -> str:
        Path("r").write_bytes(request.public_bytes(odd.Encoding.PEM))
        return "r"

    assert "another key" in refuses(capsys, 2, "ca", "sign", request_file(odd.request("alice")))
    says(capsys, "ca", "sign", "r", "--replace")
    refuses(capsys, 5, "ca", "sign", request_file(odd.request("dead.x")))
    refuses(capsys, 5, "ca", "sign", request_file(odd.request("..")))
    said = refuses(capsys, 5, "ca", "sign", request_file(odd.request("bob")), "--name", "carol")
    assert re.findall(r"'(\w+)'", said) == ["bob", "carol"]
    asked = odd.request("bob")
    said = refuses(capsys, 5, "ca", "sign", request_file(asked), "--fingerprint", "ab" * 32)
    assert key_records.fingerprint(key_sha256(asked.public_key())) in said
    digest = key_sha256(asked.public_key()).hex()  # type: ignore[arg-type]
    done = run_json(capsys, "ca", "sign", "r", "--name", "bob", "--fingerprint", digest)[1]
    assert done["certificate_key"] == digest
    assert "bob.signed" in refuses(capsys, 2, "ca", "sign", "r")
    Path("r").write_text("hello")
    assert "request" in refuses(capsys, 5, "ca", "sign", "r")


# --- renew ----------------------------------------------------------------------------------------


def test_a_local_renewal_keeps_the_key_unless_a_new_one_is_asked_for(
    deployment: Deployment, capsys: Capture
) -> None:
    before = deployment.load("alice").certificate
    status, done = run_json(capsys, "identity", "renew", "alice")
    after = deployment.load("alice").certificate
    assert (status, done["name"], done["file"]) == (0, "alice", None)
    serials = [format_serial(each.serial_number) for each in (before, after)]
    assert done["serial"] == serials[1] != serials[0]
    assert after.public_key() == before.public_key()
    said = says(capsys, "identity", "renew", "alice", "--new-key")
    assert "ciphermq keys trust alice" in said
    assert deployment.load("alice").certificate.public_key() != before.public_key()


def test_renewing_a_remote_identity_writes_a_file_to_import(
    deployment: Deployment, capsys: Capture, laptop: Path
) -> None:
    says(capsys, "identity", "request", "carol", "--to", "elsewhere")
    says(capsys, "ca", "sign", "carol.request", "first")
    says(capsys, "identity", "import", "first", "--to", "elsewhere")
    before = Identity.load("elsewhere").certificate
    said = says(capsys, "identity", "renew", "carol")
    assert "ciphermq identity import carol.signed" in said
    says(capsys, "identity", "import", "carol.signed", "--to", "elsewhere")
    assert Identity.load("elsewhere").certificate != before
    assert "ciphermq identity request carol --new-key" in refuses(
        capsys, 2, "identity", "renew", "carol", "--new-key"
    )
    assert "'nobody'" in refuses(capsys, 2, "identity", "renew", "nobody")


# --- the CA itself --------------------------------------------------------------------------------


def test_the_next_crl_goes_where_it_is_needed(deployment: Deployment, capsys: Capture) -> None:
    status, done = run_json(capsys, "ca", "crl")
    assert status == 0
    assert (done["number"], done["revoked"]) == (2, 0)
    newest = CaDirectory(deployment.ca_dir).revocation_list()
    assert newest.number == 2
    assert (deployment.server_dir / "crl.pem").read_bytes() == (
        deployment.ca_dir / "crl.pem"
    ).read_bytes()
    for name in ("admin", "alice"):
        assert deployment.load(name).verifier.crl_number == 2
    assert len(done["installed"]) == 3
    assert "CRL 3" in says(capsys, "ca", "crl")


def test_the_brokers_certificate_is_renewed(deployment: Deployment, capsys: Capture) -> None:
    path = deployment.server_dir / "server.crt"
    before = x509.load_pem_x509_certificate(path.read_bytes())
    status, done = run_json(capsys, "ca", "server")
    after = x509.load_pem_x509_certificate(path.read_bytes())
    assert status == 0
    assert done["hosts"] == ["localhost", "127.0.0.1", "::1"]
    assert after.public_key() == before.public_key()
    assert after.serial_number != before.serial_number
    said = says(capsys, "ca", "server", "--host", "queue.example.org")
    assert "queue.example.org" in said


def test_ca_status_shows_counts_and_warnings(
    deployment: Deployment, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    status, about = run_json(capsys, "ca", "status")
    assert status == 0
    certificate = deployment.authority.certificate
    assert about["fingerprint"] == certificate.fingerprint(odd.hashes.SHA256()).hex()
    assert about["clients"] == 2
    assert about["certificates"] == 3
    assert about["revocation_list"]["number"] == 1
    assert about["warnings"] == []
    wait(monkeypatch, days=337)
    assert run(["ca", "status"]) == 0
    out, err = capsys.readouterr()
    assert "crl_number" in out
    assert "`ciphermq identity renew alice`" in err


@pytest.mark.posix
def test_an_encrypted_ca_issues_only_with_its_passphrase(
    deployment: Deployment, capsys: Capture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = make(tmp_path / "second", now_ms=now_ms(), passphrase="the CA's", cost=CHEAP).home
    words = ["identity", "add", "bob", "--home", home]
    assert "CIPHERMQ_PASSPHRASE" in refuses(capsys, 2, *words)
    monkeypatch.setenv("CIPHERMQ_PASSPHRASE", "wrong")
    assert "wrong" in refuses(capsys, 2, *words)
    assert not (home / "identities" / "bob").exists()
    with Terminal(*words, cwd=tmp_path, env={"CIPHERMQ_PASSPHRASE": "the CA's"}) as terminal:
        terminal.expect("'bob' (empty: none):")
        terminal.type("bob's", hidden=True)
        terminal.expect("confirmation:")
        terminal.type("not bob's", hidden=True)
        terminal.expect("don't match")
        terminal.expect("(empty: none):")
        terminal.type("", hidden=True)
        assert terminal.wait() == 0
    assert run_json(capsys, "ca", "status", "--home", home)[1]["encrypted"]
    assert Identity.load(home / "identities" / "bob").name == "bob"


@pytest.mark.long
@pytest.mark.posix
def test_a_mistyped_passphrase_is_asked_for_again(
    deployment: Deployment, capsys: Capture, tmp_path: Path
) -> None:
    home = make(tmp_path / "second", now_ms=now_ms(), passphrase="correct", cost=CHEAP).home
    words = ["identity", "add", "--home", home, "--no-passphrase"]
    with Terminal(*words, "bob", cwd=tmp_path) as terminal:
        for typed in ("corect", "correct"):
            terminal.expect("Passphrase of")
            terminal.type(typed, hidden=True)
        assert terminal.wait() == 0
        assert "wrong" in terminal.output
    with Terminal(*words, "carol", cwd=tmp_path) as terminal:
        for _ in range(3):
            terminal.expect("Passphrase of")
            terminal.type("corect", hidden=True)
        assert terminal.wait() == 2
    key = home / "ca" / "ca.pass"
    key.write_bytes(key.read_bytes()[:80])
    with Terminal(*words, "carol", cwd=tmp_path) as terminal:
        terminal.expect("Passphrase of")
        terminal.type("correct", hidden=True)
        assert terminal.wait() == 2, "no passphrase opens a damaged key"
        assert "damaged" in terminal.output
    assert not (home / "identities" / "carol").exists()
