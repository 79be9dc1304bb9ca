"""A PIN is checked at every use and reaches only its own token, and one lookup finds tokens."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from pkcs11 import Attribute, KeyType, ObjectClass, exceptions

from ciphermq import hsm as functions
from ciphermq.cli.main import run
from ciphermq.crypto.keystore.pkcs11 import library, objects, wrapping
from ciphermq.crypto.keystore.pkcs11.opener import TokenOpener
from ciphermq.crypto.keystore.pkcs11.pin import Pin
from ciphermq.crypto.keystore.pkcs11.token import Token
from ciphermq.errors import (
    IdentityError,
    PinError,
    TokenAway,
    TokenError,
    TokenKeyUnclear,
    UsageError,
)
from ciphermq.identity import enrol
from ciphermq.identity.files import IdentitySettings
from ciphermq.identity.identity import Identity
from crypto.keystore.test_token import opens
from crypto.keystore.test_token_of_others import certify
from support.released import RELEASE_B3, environment, source_of
from support.security.faulty import put_between
from support.security.softhsm import PIN, SoftHsm, make_softhsm

pytestmark = pytest.mark.extended

SECRET = b"This is my secret"
OTHER_PIN = "777777"
CAROL = Path("home/identities/carol")


@pytest.fixture
def hsm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SoftHsm:
    made = make_softhsm(tmp_path / "hsm", monkeypatch)
    monkeypatch.setenv("CIPHERMQ_PKCS11_MODULE", str(made.module))
    monkeypatch.setenv("CIPHERMQ_PIN", PIN)
    monkeypatch.chdir(tmp_path)
    return made


def unplug(hsm):
    """Take the only token out, and return the function that puts it back."""
    (token,) = hsm.tokens.iterdir()
    pocket = token.rename(hsm.directory / token.name)
    return lambda: pocket.rename(token)


def plug_in_another(hsm, label, *key_ids):
    """Connect a token with another PIN and other keys."""
    hsm.label, own = label, hsm.label
    hsm.init_token(label)
    for key_id in key_ids:
        hsm.make_ec(key_id)
    hsm.tool("--change-pin", "--new-pin", OTHER_PIN)
    hsm.label = own


def has_counted_a_wrong_pin(hsm):
    return "count low" in hsm._run("pkcs11-tool", "--module", hsm.module, "--list-slots")


def make_hidden_key(hsm, key_id):
    hsm.tool(
        "--keypairgen", "--key-type", "EC:prime256v1", "--id", key_id, "--usage-derive",
        "--usage-sign", "--private",
    )  # fmt: skip
    assert bytes.fromhex(key_id) not in Token(hsm.address, None).public_ids()


def command(*words):
    """Run a command, and raise the error that its status stands for."""
    status = run([str(word) for word in words])
    if status:
        raise (UsageError if status == 2 else TokenAway)(f"status {status}")


def add_carol(*words):
    command("init", "home", "--no-passphrase")
    command("identity", "add", "carol", "--home", "home", "--no-passphrase", *words)


# --- every use of a token: each prepares, and returns the use ------------------------------------


def decrypting(hsm, **named):
    encrypted = functions.encrypt(SECRET, "10")
    return lambda: functions.decrypt(encrypted, **named)


def wrapped_file():
    file = Path("secret")
    file.touch(0o600)
    file.write_bytes(SECRET)
    command("hsm", "wrap", file, "--id", "10")
    return file


def unwrapping(hsm):
    file = wrapped_file()
    return lambda: command("hsm", "unwrap", file, "--out", os.urandom(4).hex())


def starting_a_server(hsm):
    file = wrapped_file()
    return lambda: wrapping.read(file).open(
        hsm.token(os.environ["CIPHERMQ_PIN"]), wrapping.FILE, "it"
    )


def starting_a_receiver(hsm):
    add_carol("--token", hsm.label, "--key", "10")
    return lambda: Identity.load(CAROL).check_token()


def opening_key_files(hsm):
    add_carol()
    command("hsm", "wrap", "--identity", CAROL, "--id", "10")
    return lambda: Identity.load(CAROL)


def requesting_a_certificate(hsm):
    add_carol("--token", hsm.label, "--signing-key", "10")
    return lambda: enrol.request_again(CAROL, None)


USES: dict[str, Callable] = {
    "decrypt": decrypting,
    "decrypt by label": lambda hsm: decrypting(hsm, token=hsm.label),
    "unwrap": unwrapping,
    "server": starting_a_server,
    "receiver": starting_a_receiver,
    "key files": opening_key_files,
    "request": requesting_a_certificate,
}
each_use = pytest.mark.parametrize("prepare", USES.values(), ids=list(USES))


@each_use
def test_a_wrong_pin_is_refused_after_the_right_one(hsm, prepare, monkeypatch):
    hsm.make_ec("10")
    use = prepare(hsm)
    for _ in range(2):
        use()
        with monkeypatch.context() as changed:
            changed.setenv("CIPHERMQ_PIN", "111111")
            with pytest.raises((PinError, UsageError), match=r"PIN|status 2"):
                use()


@each_use
@pytest.mark.parametrize("make_key", [SoftHsm.make_ec, make_hidden_key], ids=["shown", "hidden"])
def test_no_other_token_gets_the_pin(hsm, prepare, make_key):
    make_key(hsm, "10")
    use = prepare(hsm)
    use()
    put_back = unplug(hsm)
    for label, key_ids in [("personal", ["10"]), (hsm.label, []), (hsm.label, ["10"])]:
        for other in hsm.tokens.iterdir():
            shutil.rmtree(other)
        plug_in_another(hsm, label, *key_ids)
        with pytest.raises(TokenAway):
            use()
        assert not has_counted_a_wrong_pin(hsm), (label, key_ids)
    put_back()
    use()  # beside the other token of the same label
    assert not has_counted_a_wrong_pin(hsm)


@pytest.mark.parametrize("key_ids", [[], ["10"]])
def test_a_running_receiver_waits_for_its_own_token(hsm, key_ids):
    hsm.make_ec("10")
    opener = TokenOpener.find(hsm.token(), b"\x10")
    put_back = unplug(hsm)
    plug_in_another(hsm, hsm.label, *key_ids)
    with pytest.raises(TokenAway, match="no PIN"):
        opens(opener)
    put_back()
    assert opens(opener)
    assert not has_counted_a_wrong_pin(hsm)


def test_a_wrong_pin_does_not_disturb_a_running_receiver(hsm):
    hsm.make_ec("10")
    opener = TokenOpener.find(hsm.token(), b"\x10")
    by_serial = hsm.token().full_address()._replace(label="")
    with pytest.raises(PinError):
        Token(by_serial, Pin("111111")).private_keys()
    assert opens(opener)


def test_a_pin_that_another_program_has_changed_is_refused(hsm):
    hsm.make_ec("10")
    encrypted = functions.encrypt(SECRET, "10")
    assert functions.decrypt(encrypted) == SECRET
    hsm.tool("--change-pin", "--new-pin", OTHER_PIN)
    with pytest.raises(PinError):
        functions.decrypt(encrypted)
    assert functions.decrypt(encrypted, pin=OTHER_PIN) == SECRET


def test_a_login_that_cannot_be_ended_accepts_no_pin(hsm, monkeypatch):
    put_between(monkeypatch).always("open", exceptions.UserAlreadyLoggedIn())
    with pytest.raises(TokenError, match="already logged in"):
        hsm.token().private_keys()


def test_encrypting_sends_the_environments_pin_only_for_a_hidden_key(hsm, monkeypatch):
    hsm.make_ec("10")
    monkeypatch.setenv("CIPHERMQ_PIN", OTHER_PIN)
    functions.encrypt(SECRET, "10")
    assert not has_counted_a_wrong_pin(hsm)
    with pytest.raises(PinError):
        functions.encrypt(SECRET, "10", pin=OTHER_PIN)


def test_encrypting_sends_no_pin_to_an_unnamed_token_with_other_keys(hsm):
    unplug(hsm)
    plug_in_another(hsm, "colleague", "22")
    with pytest.raises(TokenKeyUnclear, match="token="):
        functions.encrypt(SECRET, "10")
    assert not has_counted_a_wrong_pin(hsm)


def test_another_keys_certificate_under_a_hidden_keys_id_is_ignored(hsm):
    make_hidden_key(hsm, "31")
    before = functions.encrypt(SECRET, "31")
    certify(hsm, ec.generate_private_key(ec.SECP256R1()))
    for encrypted in (before, functions.encrypt(SECRET, "31")):
        assert functions.decrypt(encrypted) == SECRET


@pytest.mark.parametrize("label", ["test token", "spare"])
def test_a_spare_with_a_copy_of_the_key_decrypts(hsm, label):
    key = ec.generate_private_key(ec.SECP256R1())
    scalar = key.private_numbers().private_value.to_bytes(32)
    point = key.public_key().public_bytes(
        serialization.Encoding.X962, serialization.PublicFormat.UncompressedPoint
    )
    hsm.token().import_p256("key", scalar, point, key_id=b"\x10")
    encrypted = functions.encrypt(SECRET, "10")
    unplug(hsm)
    hsm.init_token(label)
    hsm.label = label
    hsm.token().import_p256("key", scalar, point, key_id=b"\x10")
    plug_in_another(hsm, "personal", "10")
    assert functions.decrypt(encrypted) == SECRET
    with pytest.raises(TokenKeyUnclear, match="another key"):
        functions.decrypt(encrypted, token="personal")
    assert not has_counted_a_wrong_pin(hsm)


@pytest.mark.parametrize("make_key", [SoftHsm.make_ec, make_hidden_key], ids=["shown", "hidden"])
def test_files_without_fingerprint_and_serial_number_open(hsm, make_key):
    make_key(hsm, "10")
    add_carol("--token", hsm.label, "--key", "10")
    settings = IdentitySettings.read(CAROL)
    by_label = msgspec.structs.replace(settings.token, serial="")
    msgspec.structs.replace(settings, token=by_label).write(CAROL)
    wrapped = wrapping.decode(functions.encrypt(SECRET, "10"), "it")
    plain = msgspec.structs.replace(wrapped, serial="", nonce=os.urandom(12))
    sealed = AESGCM(wrapped._open_key(hsm.token())).encrypt(plain.nonce, SECRET, plain._bound())
    encrypted = msgspec.structs.replace(plain, sealed=sealed).encode()
    assert functions.decrypt(encrypted) == SECRET
    Identity.load(CAROL).check_token()
    (CAROL / "token.json").unlink()
    unplug(hsm)
    plug_in_another(hsm, "personal", "10")
    with pytest.raises(TokenAway):
        functions.decrypt(encrypted)
    assert not has_counted_a_wrong_pin(hsm)
    for key_id in ("22", "10"):
        for other in hsm.tokens.iterdir():
            shutil.rmtree(other)
        plug_in_another(hsm, hsm.label, key_id)
        with pytest.raises(TokenAway, match="no PIN"):
            Identity.load(CAROL).check_token()
    assert not has_counted_a_wrong_pin(hsm)


def test_the_serial_number_is_recorded_beside_the_settings(hsm):
    make_hidden_key(hsm, "10")
    add_carol("--token", hsm.label, "--key", "10")
    settings = IdentitySettings.read(CAROL)
    by_label = msgspec.structs.replace(settings.token, serial="")
    msgspec.structs.replace(settings, token=by_label).write(CAROL)
    managed = (CAROL / "identity.toml").rename("managed.toml").absolute()
    (CAROL / "identity.toml").symlink_to(managed)
    before = managed.read_bytes()
    (CAROL / "token.json").write_bytes(b"\xff damaged")
    with pytest.raises(IdentityError, match=r"token\.json"):
        Identity.load(CAROL).check_token()
    (CAROL / "token.json").unlink()
    Identity.load(CAROL).check_token()
    (CAROL / "token.json").chmod(0o644)
    assert (CAROL / "identity.toml").is_symlink()
    assert managed.read_bytes() == before
    unplug(hsm)
    plug_in_another(hsm, hsm.label)  # shows nothing, so only the serial number tells them apart
    with pytest.raises(TokenAway, match="no PIN"):
        Identity.load(CAROL).check_token()
    assert not has_counted_a_wrong_pin(hsm)


def test_encrypting_for_a_certificate_alone_warns(hsm, monkeypatch, caplog):
    make_hidden_key(hsm, "31")
    certify(hsm, ec.generate_private_key(ec.SECP256R1()))
    functions.encrypt(SECRET, "31")
    assert "may no longer have" not in caplog.text
    monkeypatch.delenv("CIPHERMQ_PIN")
    functions.encrypt(SECRET, "31")
    assert "may no longer have" in caplog.text


def test_mistakes_are_named(hsm, monkeypatch, capsys):
    hsm.make_ec("10")
    encrypted = functions.encrypt(SECRET, "10")
    with pytest.raises(UsageError, match="a PIN is a str, not int"):
        functions.decrypt(encrypted, pin=123456)
    with pytest.raises(UsageError, match="id is a str"):
        functions.encrypt(SECRET, 10)
    command("hsm", "unwrap", wrapped_file())
    assert "is now not encrypted" in capsys.readouterr().out
    monkeypatch.setenv("CIPHERMQ_PIN", "")
    with pytest.raises(PinError, match="CIPHERMQ_PIN is empty"):
        functions.decrypt(encrypted)
    assert run(["hsm", "make-key"])
    assert "CIPHERMQ_PIN is empty" in capsys.readouterr().err
    unplug(hsm)
    assert run(["hsm", "make-key"])
    assert "initialise it" in capsys.readouterr().err


def test_an_earlier_release_reads_what_is_encrypted_now_and_the_reverse(hsm, tmp_path_factory):
    hsm.make_rsa("10")
    program = (
        # That release needs `os.memfd_create`, which conda-forge's Python lacks.
        "import ctypes, os; create = ctypes.CDLL(None).memfd_create; "
        "vars(os).setdefault('memfd_create', lambda name: create(name.encode(), 1)); "
        "import sys; from ciphermq import hsm; "
        "sys.stdout.buffer.write(hsm.encrypt(hsm.decrypt(sys.stdin.buffer.read()), '10'))"
    )
    done = subprocess.run(
        [sys.executable, "-c", program],
        input=functions.encrypt(SECRET, "10"),
        env={**os.environ, **environment(source_of(RELEASE_B3, tmp_path_factory))},
        stdout=subprocess.PIPE,
        check=True,
    )
    assert wrapping.decode(done.stdout, "it").key is None
    assert functions.decrypt(done.stdout) == SECRET


# --- none, several, or a PIN is needed -----------------------------------------------------------


@pytest.fixture
def modules(hsm, monkeypatch):
    """Sets which modules are installed."""
    monkeypatch.delenv("CIPHERMQ_PKCS11_MODULE")
    return lambda *paths: monkeypatch.setattr(library, "KNOWN_MODULES", tuple(map(str, paths)))


@pytest.mark.parametrize("token", [None, "test token"])
def test_a_token_is_away_until_it_is_connected(hsm, modules, token):
    hsm.make_ec("10")
    Path("broken.so").write_text("no module")
    Path("link.so").symlink_to(hsm.module)
    modules(Path("broken.so").absolute(), hsm.module, Path("link.so").absolute())
    for _ in range(2):
        put_back = unplug(hsm)
        with pytest.raises(TokenAway, match=r"broken\.so"):
            functions.encrypt(SECRET, "10", token=token)
        put_back()
        encrypted = functions.encrypt(SECRET, "10", token=token)
    put_back = unplug(hsm)
    with pytest.raises(TokenAway, match=r"'test token'.*broken\.so"):
        functions.decrypt(encrypted, token=token)
    put_back()
    assert functions.decrypt(encrypted, token=token) == SECRET


def test_a_missing_or_ambiguous_module_or_token_is_refused(hsm, modules):
    hsm.make_ec("10")
    modules()
    with pytest.raises(UsageError, match="no PKCS#11 module"):
        functions.encrypt(SECRET, "10")
    modules(hsm.module, shutil.copy(hsm.module, Path("second.so").absolute()))
    with pytest.raises(UsageError, match=r"several PKCS#11 modules.*second\.so.*--module"):
        functions.encrypt(SECRET, "10")
    hsm.init_token("connected later")
    with pytest.raises(UsageError, match=r"several tokens.*'connected later'.*--token.*token="):
        functions.encrypt(SECRET, "10")


def test_missing_ambiguous_and_hidden_keys_each_have_their_own_error(hsm, monkeypatch):
    monkeypatch.delenv("CIPHERMQ_PIN")
    hsm.make_ec("10")
    hsm.make_ec("10")
    make_hidden_key(hsm, "11")
    with pytest.raises(TokenKeyUnclear, match="2 public keys"):
        functions.encrypt(SECRET, "10")
    with pytest.raises(TokenKeyUnclear, match="without its PIN"):
        functions.encrypt(SECRET, "11")
    with pytest.raises(TokenKeyUnclear, match="holds no public key of id 12"):
        functions.encrypt(SECRET, "12", pin=PIN)
    assert functions.decrypt(functions.encrypt(SECRET, "11", pin=PIN), pin=PIN) == SECRET


# --- other programs' objects ---------------------------------------------------------------------


def test_other_programs_objects_break_nothing(hsm, capsys):
    hsm.make_ec("10")
    labels = [os.fsdecode("Schlüssel".encode("latin-1")), "", "two\nlines\x1b[2J", "x" * 200]
    for number, label in enumerate(labels):
        hsm.make_ec(f"2{number}", label=label)
    hsm.make_ec("20", label=labels[0])
    hsm.tool("--keypairgen", "--key-type", "EC:edwards25519", "--label", labels[0])
    hsm.tool("--keypairgen", "--key-type", "EC:secp256k1", "--id", "30")
    hsm.tool("--keygen", "--key-type", "AES:16", "--id", "10", "--label", labels[0])
    hsm.tool("--write-object", hsm.config, "--type", "data", "--label", labels[0])
    for words in (
        ("list", "--token", hsm.label),
        ("list", "--token", hsm.label, "--json"),
        ("roundtrip", "--id", "10"),
        ("roundtrip", "--id", "21"),
        ("make-key",),
    ):
        command("hsm", *words)
    said = capsys.readouterr().out
    assert "Schl\ufffdssel" in said
    assert "\x1b" not in said
    for key_id, error in [("20", "2 public keys"), ("77", "no public key")]:
        with pytest.raises(TokenKeyUnclear, match=error):
            functions.encrypt(SECRET, key_id, token=hsm.label)


@pytest.mark.parametrize(
    ("attribute", "known"),
    [(Attribute.CLASS, ObjectClass.PRIVATE_KEY), (Attribute.KEY_TYPE, KeyType.EC)],
)
def test_a_vendors_own_kinds_are_read(attribute, known):
    """SoftHSM stores none of them."""
    mapper = objects.mapper()
    assert mapper.unpack_attributes(attribute, mapper.pack_attribute(attribute, known)) is known
    vendors = mapper.pack_attribute(attribute, 0x8000_1234)
    assert mapper.unpack_attributes(attribute, vendors) == 0x8000_1234
