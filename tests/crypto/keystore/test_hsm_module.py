"""`ciphermq.hsm`: encrypted on the host, decrypted on the token."""

from __future__ import annotations

import traceback
from pathlib import Path

import pytest
from msgspec import structs

from ciphermq import hsm as module
from ciphermq.crypto.keystore.pkcs11 import wrapping
from ciphermq.errors import IdentityError, PinError, TokenAway, TokenError, UsageError
from support.security.softhsm import PIN, SoftHsm, make_softhsm
from support.user.pages import DOCS, blocks

pytestmark = pytest.mark.extended

PAGE = DOCS / "security/tokens.md"
SECRET = b"This is my secret"


@pytest.fixture
def hsm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SoftHsm:
    made = make_softhsm(tmp_path / "hsm", monkeypatch)
    monkeypatch.setenv("CIPHERMQ_PKCS11_MODULE", str(made.module))
    monkeypatch.delenv("CIPHERMQ_PIN", raising=False)
    made.make_rsa("10")
    made.make_ec("11")
    return made


def test_the_documented_program_prints_its_secret(
    hsm: SoftHsm, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("CIPHERMQ_PIN", PIN)
    (program,) = blocks(PAGE, "python", "Encrypt from a Python program")
    exec(compile(program, str(PAGE), "exec"), {})
    assert capsys.readouterr().out == "This is my secret\n"


@pytest.mark.parametrize("key_id", ["10", "11"])
def test_encrypting_takes_no_pin(hsm: SoftHsm, key_id: str) -> None:
    for pkcs1 in {False, key_id == "10"}:
        encrypted = module.encrypt(SECRET, key_id, pkcs1=pkcs1)
        assert SECRET not in encrypted
        with pytest.raises(PinError, match="pin="):
            module.decrypt(encrypted)
        assert module.decrypt(encrypted, pin=PIN) == SECRET


def test_what_is_encrypted_names_its_token(hsm: SoftHsm) -> None:
    encrypted = module.encrypt(SECRET, "10")
    hsm.plug_in("second")
    with pytest.raises(UsageError, match="several"):
        module.encrypt(SECRET, "10")
    assert module.decrypt(encrypted, pin=PIN) == SECRET
    assert module.decrypt(encrypted, pin=PIN, token=hsm.label, module=str(hsm.module)) == SECRET
    with pytest.raises(TokenError, match=r"private key.* 10"):
        module.decrypt(encrypted, pin=PIN, token="second")


def test_wrong_ids_tokens_and_ciphertexts_raise_clear_errors(hsm: SoftHsm) -> None:
    with pytest.raises(UsageError, match=r"id\b"):
        module.encrypt(SECRET, "x")
    with pytest.raises(TokenError, match=r"77.*PIN"):
        module.encrypt(SECRET, "77")
    with pytest.raises(TokenError, match=r"77.*10, 11"):
        module.encrypt(SECRET, "77", pin=PIN)
    with pytest.raises(TokenError, match="RSA"):
        module.encrypt(SECRET, "11", pkcs1=True)
    with pytest.raises(TokenAway, match="'other'"):
        module.encrypt(SECRET, "10", token="other")
    with pytest.raises(IdentityError, match="damaged"):
        module.decrypt(b"something", pin=PIN)


@pytest.mark.parametrize("pkcs1", [False, True])
def test_an_error_does_not_tell_whether_the_padding_was_valid(hsm: SoftHsm, pkcs1: bool) -> None:
    good = wrapping.decode(module.encrypt(SECRET, "10", pkcs1=pkcs1), "the secret")
    wrong_padding = structs.replace(good, wrapped=bytes(255) + b"\2")
    valid_padding = structs.replace(good, sealed=bytes(len(good.sealed)))
    reports = set()
    for damaged in (wrong_padding, valid_padding):
        with pytest.raises(IdentityError) as caught:
            module.decrypt(damaged.encode(), pin=PIN)
        assert (caught.value.__context__, caught.value.__cause__) == (None, None)
        reports.add("".join(traceback.format_exception(caught.value)))
    assert len(reports) == 1
