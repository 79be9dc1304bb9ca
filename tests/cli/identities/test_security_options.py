"""No command ignores a token, a passphrase, a suite or a CA: it refuses the option, or warns."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from ciphermq.cli.main import run
from ciphermq.crypto.pki import keyfile
from cli.live import copied_deployment
from support.queues.deployment import Deployment
from support.security.softhsm import PIN, make_softhsm

Capture = pytest.CaptureFixture[str]

ALICE = "deployment/identities/alice"
OWN_KEY = (
    f"identity import {ALICE}/cert.pem --key {ALICE}/key.pem --authority {ALICE}/ca.crt "
    f"--revocations {ALICE}/crl.pem --url cmq://localhost:1 --to imported"
)


@pytest.fixture(autouse=True)
def deployment(
    tmp_path_factory: pytest.TempPathFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Deployment:
    """An unencrypted CA, the unencrypted identity alice, and the encrypted identity locked."""
    monkeypatch.chdir(tmp_path)
    for name in ("PASSPHRASE", "IDENTITY_PASSPHRASE", "IDENTITY", "PKCS11_MODULE"):
        monkeypatch.delenv(f"CIPHERMQ_{name}", raising=False)
    made = copied_deployment(tmp_path_factory, tmp_path, "alice", port=7443)
    made.add("locked", passphrase=PIN)
    monkeypatch.setenv("CIPHERMQ_HOME", str(made.home))
    Path("secret").touch(0o600)
    Path("secret").write_text(PIN)
    return made


def contents() -> dict[Path, bytes]:
    found = (each for each in Path().rglob("*") if each.is_file() and each.parts[0] != "hsm")
    return {each: each.read_bytes() for each in found}


def check_refused(capsys: Capture, command: str, option: str) -> None:
    before = contents()
    capsys.readouterr()
    assert run(shlex.split(f"{command} {option}")) == 2
    assert f"{option.split(maxsplit=1)[0]} can't be applied" in capsys.readouterr().err
    assert contents() == before


def warnings_of(capsys: Capture, command: str) -> list[str]:
    """Run a command that must succeed, and return the options that had no effect."""
    capsys.readouterr()
    status = run(shlex.split(command))
    said = capsys.readouterr().err
    assert status == 0, said
    return [line.split()[1] for line in said.splitlines() if "has no effect" in line]


@pytest.mark.parametrize(
    ("command", "option"),
    [
        ("init new --no-passphrase", "--passphrase-file secret"),
        ("init new --no-passphrase", "--identity-passphrase-file secret"),
        ("ca adopt ca.crt ca.key --no-passphrase", "--passphrase-file secret"),
        ("identity add bob --no-passphrase", "--identity-passphrase-file secret"),
        ("identity export alice --no-passphrase", "--passphrase-file secret"),
        ("identity renew alice --new-key", "--identity-passphrase-file secret"),
        ("identity request bob --no-passphrase", "--passphrase-file secret"),
        ("identity request alice --new-key", "--passphrase-file secret"),
        (OWN_KEY, "--passphrase-file secret"),
        ("hsm unwrap secret", "--passphrase-file secret"),
        ("hsm unwrap -i alice --no-passphrase", "--passphrase-file secret"),
        *(
            (f"identity {command}", option)
            for command in ("request alice", "request alice --new-key")
            for option in ("--token trial", "--key 0a", "--signing-key new")
        ),
        *(
            (f"identity {command}", option)
            for command in ("add bob", "request bob", "request alice --new-key")
            for option in ("--module module.so", "--pin-file secret", "--pin-source env:PIN")
        ),
        ("identity add bob --token trial", "--suite MLKEM768_X25519"),
        ("identity request bob --token trial", "--suite MLKEM768_X25519"),
    ],
)
def test_an_option_is_refused_if_a_key_would_be_less_protected(
    capsys: Capture, command: str, option: str
) -> None:
    check_refused(capsys, command, option)


@pytest.mark.parametrize(
    ("command", "option"),
    [
        ("identity add bob --no-passphrase", "--passphrase-file secret"),
        ("identity renew alice", "--identity-passphrase-file secret"),
        ("identity request alice", "--passphrase-file secret"),
        ("identity request alice", "--pin-file secret"),
        ("identity request alice --new-key", "--suite X25519"),
        ("identity request locked --new-key --passphrase-file secret", "--no-passphrase"),
        ("ca crl", "--passphrase-file secret"),
        ("keys prune --older-than 400d -i alice", "--passphrase-file secret"),
        ("keys prune --older-than 400d -i alice", "--pin-file secret"),
        ("keys fingerprint -i locked", "--passphrase-file secret"),
    ],
)
def test_any_other_option_without_an_effect_gets_one_warning(
    capsys: Capture, command: str, option: str
) -> None:
    assert warnings_of(capsys, f"{command} {option}") == [option.split(maxsplit=1)[0]]


@pytest.mark.long
def test_a_timer_for_an_unencrypted_ca_warns_of_a_passphrase(capsys: Capture) -> None:
    assert not warnings_of(capsys, "ca enrol alice")
    command = "service install renewal --print --passphrase-file secret"
    assert warnings_of(capsys, command) == ["--passphrase-file"]


def test_options_that_apply_get_no_warning(capsys: Capture) -> None:
    suite = "--suite mlkem768_x25519"
    assert not warnings_of(capsys, f"identity request locked --passphrase-file secret {suite}")
    assert not warnings_of(
        capsys, "keys prune --older-than 400d -i locked --passphrase-file secret"
    )
    assert not warnings_of(capsys, OWN_KEY)


def test_a_post_quantum_suite_is_refused_for_an_identity_without_one(capsys: Capture) -> None:
    assert not warnings_of(capsys, "identity add bob --suite X25519 --no-passphrase")
    check_refused(capsys, "identity request bob --new-key", "--suite MLKEM768_X25519")


def test_an_import_warns_of_a_passphrase_and_a_ca_that_it_does_not_use(
    deployment: Deployment, capsys: Capture
) -> None:
    assert not warnings_of(capsys, "identity export alice")
    command = "identity import alice.identity --to copy --passphrase-file secret"
    assert warnings_of(capsys, command) == ["--passphrase-file"]
    # The renewed certificate comes with a reissued certificate of its CA, which is not installed.
    own = deployment.authority.certificate
    builder = x509.CertificateBuilder(
        own.issuer,
        own.subject,
        own.public_key(),
        own.serial_number + 1,
        own.not_valid_before_utc.replace(tzinfo=None),
        own.not_valid_after_utc.replace(tzinfo=None),
        list(own.extensions),
    )
    reissued = builder.sign(keyfile.read_key(deployment.ca_dir / "ca.key", None), hashes.SHA384())
    Path("other.crt").write_bytes(reissued.public_bytes(Encoding.PEM))
    command = f"identity import {ALICE}/cert.pem --authority other.crt --url cmq://elsewhere:1"
    assert warnings_of(capsys, command) == ["--authority", "--url"]


def test_an_inherited_variable_is_never_refused(
    capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("PASSPHRASE", "IDENTITY_PASSPHRASE", "PIN"):
        monkeypatch.setenv(f"CIPHERMQ_{name}", PIN)
    monkeypatch.setenv("CIPHERMQ_PKCS11_MODULE", "/opt/module.so")
    monkeypatch.setenv("CIPHERMQ_DEDICATED_ISSUER", "1")
    for command, warned in {
        "init new --no-passphrase": [],
        "identity add bob --no-passphrase": [],
        "identity request carol --to carol --no-passphrase": [],
        "identity export alice --no-passphrase": [],
        "keys prune --older-than 400d -i alice": [],
        OWN_KEY: ["CIPHERMQ_DEDICATED_ISSUER", "CIPHERMQ_PASSPHRASE"],
        "identity import alice.identity --to copy": ["CIPHERMQ_DEDICATED_ISSUER"],
        "identity request alice --new-key": ["CIPHERMQ_PASSPHRASE"],
        "identity renew bob --new-key": ["CIPHERMQ_IDENTITY_PASSPHRASE"],
    }.items():
        assert warnings_of(capsys, command) == warned, command


def test_an_export_to_a_dash_warns_that_it_has_written_a_file(capsys: Capture) -> None:
    assert run(["identity", "export", "locked", "-", "--no-passphrase"]) == 0
    assert str(Path("-").absolute()) in capsys.readouterr().err
    assert Path("-").is_file()


@pytest.mark.extended
def test_commands_with_a_token_refuse_or_warn(
    tmp_path: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    hsm = make_softhsm(tmp_path / "hsm", monkeypatch)
    monkeypatch.setenv("CIPHERMQ_PKCS11_MODULE", str(hsm.module))
    monkeypatch.setenv("CIPHERMQ_PIN", PIN)
    token = f"--token '{hsm.label}'"
    for command, warned in {
        f"identity add bob {token} --suite X25519 --no-passphrase": ["--suite"],
        f"identity request bob first {token} --suite P256": [],
        "identity request bob second --new-key --pin-source env:PIN": ["--pin-source"],
        "identity request bob third --module other.so --key 0a": ["--key", "--module"],
        "hsm list --pin-file secret": ["--pin-file"],
        "hsm make-key --id 0a --bits 4096": ["--bits"],
        "hsm wrap secret --out wrapped --id 0a --passphrase-file secret": ["--passphrase-file"],
        "hsm wrap -i alice --id 0a --passphrase-file secret": ["--passphrase-file"],
    }.items():
        assert warnings_of(capsys, command) == warned, command
    check_refused(capsys, "identity request bob --new-key", "--token other")
    check_refused(capsys, f"identity request bob --new-key {token}", "--signing-key new")
    check_refused(capsys, "identity request bob --new-key", token)
    check_refused(capsys, "identity request bob --new-key", "--key 0a")
    # alice keeps her keys in files, which the token encrypts.
    assert warnings_of(capsys, f"identity request alice renewal {token}") == ["--token"]
    check_refused(capsys, "identity request alice", "--token other")
    check_refused(capsys, "identity request alice --new-key", token)
    assert run(["identity", "passphrase", "alice", "--new-passphrase-file", "secret"]) == 2
    assert "hsm unwrap" in capsys.readouterr().err
    assert warnings_of(capsys, "hsm unwrap -i alice --no-passphrase --token other") == ["--token"]
