"""The real OpenSC on simulated Nitrokey HSMs: the manual's steps, and what SoftHSM hides."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

import ciphermq
from ciphermq import hsm
from ciphermq.cli.main import run
from ciphermq.crypto.keystore.pkcs11.address import TokenAddress
from ciphermq.crypto.keystore.pkcs11.opener import TokenOpener
from ciphermq.crypto.keystore.pkcs11.pin import Pin
from ciphermq.crypto.keystore.pkcs11.session import ModuleThread, thread_of
from ciphermq.crypto.keystore.pkcs11.token import Token
from ciphermq.errors import PinError, TokenAway, TokenError, TokenKeyUnclear
from ciphermq.identity.files import IdentitySettings
from ciphermq.identity.identity import Identity
from ciphermq.server.catalog.configured import configured_catalog
from ciphermq.server.settings import load_server_settings
from cli.live import broker, deployment
from crypto.keystore.test_token import opens
from support.security import nitrokey
from support.security.nitrokey import LABEL, PIN, Nitrokey, OpenSc
from support.security.smart_card import PIN_ATTEMPTS, Instruction, Status
from support.user.pages import DOCS, blocks
from support.waiting import TIMEOUT

pytestmark = pytest.mark.extended

__all__ = ["broker", "deployment"]

PAGE = DOCS / "security/tokens.md"
LABELS = [LABEL, f"{LABEL} (UserPIN)"]
"""The card's label from OpenSC 0.26 on, and before."""
SECRET = b"This is my secret"


@pytest.fixture(scope="module")
def reader(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if nitrokey.installed_module() is None:
        end = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        end("needs OpenSC and a C compiler, on Linux: tests/services installs them")
    return nitrokey.compile_reader(tmp_path_factory.mktemp("reader"))


@pytest.fixture
def opensc(reader: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[OpenSc]:
    with nitrokey.running_opensc(tmp_path, nitrokey.installed_module(), reader) as made:
        for name, value in {**made.environment, "CIPHERMQ_PIN": PIN}.items():
            monkeypatch.setenv(name, value)
        monkeypatch.chdir(tmp_path)
        yield made
        thread_of(made.module).do(lambda owner: owner.reinitialise())


@pytest.fixture
def card(opensc: OpenSc) -> Nitrokey:
    return opensc.connect("DENK0100001")


def token_of(opensc: OpenSc, label: str = LABEL, pin: str = PIN) -> Token:
    return Token(TokenAddress(opensc.module, label), Pin(pin))


def command(*words: object) -> None:
    assert run([str(word) for word in words]) == 0


def in_another_process(*words: object) -> None:
    subprocess.run(
        [sys.executable, "-m", "ciphermq", *map(str, words)], check=True, timeout=TIMEOUT
    )


def relabel(card: Nitrokey, label: str) -> None:
    card.unplug()
    card.set_label(label)
    card.plug_in()


# --- the manual -----------------------------------------------------------------------------------


def test_the_manuals_steps_make_and_test_a_key(card, capsys):
    steps = next(each for each in blocks(PAGE, "console", "Set up the token") if "make-key" in each)
    for line in steps.splitlines():
        command(*shlex.split(line.removeprefix("$ ciphermq ")))
    said = capsys.readouterr().out
    assert card.serial in said
    assert said.endswith("equal\n")
    for pkcs1 in (False, True):
        assert hsm.decrypt(hsm.encrypt(SECRET, "10", pkcs1=pkcs1)) == SECRET


def test_the_manuals_label_opens_the_brokers_key(opensc, card):
    command("init", "home", "--no-passphrase")
    command("hsm", "make-key", "--id", "10")
    command("hsm", "wrap", "home/server/at-rest.key", "--id", "10")
    (section,) = blocks(PAGE, "toml", "Encrypt key files with a hardware token")
    documented_module = tomllib.loads(section)["token"]["module_path"]
    config = Path("home/server/config.toml").absolute()
    config.write_text(f"{config.read_text()}\n{section.replace(documented_module, opensc.module)}")
    assert configured_catalog(load_server_settings(config)) is not None
    card.unplug()
    with pytest.raises(TokenAway, match="missing"):
        configured_catalog(load_server_settings(config))


@pytest.mark.long
async def test_a_running_receiver_follows_changes_of_its_key(card, deployment, broker):
    add = ("identity", "add", "carol", "--no-passphrase", "--token", LABEL, "--signing-key", "new")
    await asyncio.to_thread(command, *add)
    carol = deployment.home / "identities/carol"
    async with ciphermq.connect(broker.url, identity=carol) as client:
        await client.register_key()
        async with client.receiver() as receiver:
            for number in range(3):
                if number:
                    renew = ("keys", "renew", "--new-key", "--identity", "carol")
                    await asyncio.to_thread(in_another_process, *renew)
                async with ciphermq.connect(broker.url, identity="alice") as alice:
                    await alice.sender("carol").send(f"message {number}")
                message = await asyncio.wait_for(anext(aiter(receiver)), TIMEOUT)
                assert message.payload == f"message {number}".encode()
                message.ack()
    assert card.key_count() == 4


# --- other processes on the same card -------------------------------------------------------------


@pytest.mark.long
def test_every_call_sees_a_key_that_another_process_has_made(opensc, card):
    token = token_of(opensc)
    first = TokenOpener.make(token)

    def take_its_id(key_id: bytes) -> None:
        with pytest.raises(TokenError, match="already"):
            token.make_p256("twin", may=("derive",), key_id=key_id)

    calls = [lambda key_id: TokenOpener.find(token_of(opensc), key_id), take_its_id, token.destroy]
    for number, call in enumerate(calls, 1):
        in_another_process("hsm", "make-key", "--id", f"0{number}")
        call(bytes([number]))
        assert opens(first)
    assert card.key_count() == 3
    with pytest.raises(TokenKeyUnclear, match="no private key of id 03"):
        token.check_private(b"\x03")


# --- labels ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("recorded", LABELS)
def test_either_versions_label_finds_the_card(opensc, card, recorded):
    command("hsm", "make-key", "--id", "10", "--token", recorded)
    assert opens(TokenOpener.find(token_of(opensc, recorded), b"\x10"))
    assert hsm.decrypt(hsm.encrypt(SECRET, "10"), token=recorded) == SECRET
    for shown in LABELS:
        assert TokenAddress("", recorded).may_be(TokenAddress("", shown))


@pytest.mark.long
@pytest.mark.parametrize("has_serial", [True, False], ids=["identity.toml", "token.json"])
def test_a_renamed_card_is_found_and_its_namesake_gets_no_pin(opensc, card, has_serial):
    command("init", "home", "--no-passphrase")
    command("hsm", "make-key", "--id", "10")
    add = ("identity", "add", "carol", "--home", "home", "--no-passphrase")
    command(*add, "--token", LABEL, "--key", "10")
    carol = Path("home/identities/carol")
    if not has_serial:
        settings = IdentitySettings.read(carol)
        by_label = msgspec.structs.replace(settings.token, serial="")
        msgspec.structs.replace(settings, token=by_label).write(carol)
    Identity.load(carol).check_token()
    encrypted = hsm.encrypt(SECRET, "10")

    relabel(card, "payments")
    namesake = opensc.connect("DENK0100002", pin="111111")
    Identity.load(carol).check_token()
    for name in (None, *LABELS, "payments", card.serial):
        assert hsm.decrypt(encrypted, token=name) == SECRET

    # A card that was initialised again keeps its serial number, but has another PIN and no keys.
    card.unplug()
    wiped = opensc.connect(card.serial, pin="222222")
    relabel(wiped, "wiped")
    with pytest.raises(TokenAway):
        Identity.load(carol).check_token()
    assert namesake.attempts_left() == wiped.attempts_left() == PIN_ATTEMPTS


def test_a_running_receiver_sends_no_pin_to_a_card_that_replaces_its_own(opensc, card):
    opener = TokenOpener.make(token_of(opensc))
    card.unplug()
    other = opensc.connect("DENK0100002", pin="111111")
    for _ in range(PIN_ATTEMPTS):
        with pytest.raises(TokenAway, match="no PIN"):
            opener.check()
    card.plug_in()
    assert opens(opener)
    assert other.attempts_left() == PIN_ATTEMPTS


# --- refusals, and unplugging ---------------------------------------------------------------------


@pytest.mark.parametrize(
    ("status", "said"),
    [
        (Status.FULL, "its memory is full"),
        (Status.MEMORY_FAILURE, "device error"),
        (Status.NOT_ALLOWED, "general error"),
    ],
)
def test_a_refused_key_is_reported_as_a_refusal(card, capsys, status, said):
    card.refuse(Instruction.GENERATE, status)
    assert run(["hsm", "make-key"]) == 2
    error = " ".join(capsys.readouterr().err.split())
    assert f"refuses: {said}" in error
    assert "missing" not in error


@pytest.mark.parametrize("instruction", [Instruction.VERIFY, Instruction.DECIPHER])
def test_a_card_that_fails_is_awaited_but_not_called_missing(opensc, card, instruction):
    command("hsm", "make-key", "--id", "10")
    card.refuse(instruction, Status.MEMORY_FAILURE)
    token = token_of(opensc)
    with pytest.raises(TokenAway, match=r"refuses: device error.*is connected"):
        TokenOpener.find(token, b"\x10")
    card.refuse(instruction, None)
    assert opens(TokenOpener.find(token, b"\x10"))


# OpenSC 0.27 ends a replugged card's sessions. If a search then fails, python-pkcs11 tries to end
# that search in a finaliser, which fails too.
@pytest.mark.filterwarnings("ignore:Exception ignored.*OperationContext")
@pytest.mark.parametrize("call", ["decrypt", "check", "make"])
def test_an_unplugged_card_is_missing_until_it_returns(opensc, card, call):
    token = token_of(opensc)
    opener = TokenOpener.make(token)
    uses = {"decrypt": opener.check, "check": token.check_present}
    use = uses.get(call, lambda: TokenOpener.make(token))
    card.unplug()
    for _ in range(2):
        with pytest.raises(TokenAway, match="missing: connect it"):
            use()
    card.plug_in()
    use()
    card.unplug()  # and back, without a call in between
    card.plug_in()
    use()
    assert opens(opener)


def test_a_write_protected_card_decrypts_and_refuses_changes(opensc, card):
    command("hsm", "make-key", "--id", "10")
    atr = "3B:FE:18:00:00:81:31:FE:45:80:31:81:54:48:53:4D:31:73:80:21:40:81:07:FA"
    opensc.configure(f"card_atr {atr} {{ read_only = true; }}")
    assert hsm.decrypt(hsm.encrypt(SECRET, "10")) == SECRET
    with pytest.raises(TokenError, match="write-protected"):
        token_of(opensc).destroy(b"\x10")


def test_a_wrong_pin_costs_the_card_one_attempt(opensc, card):
    for label in LABELS * 2:
        with pytest.raises(PinError, match="refuses the PIN"):
            token_of(opensc, label, "999999").private_keys()
    assert card.attempts_left() == PIN_ATTEMPTS - 1


@pytest.mark.parametrize("session", ["open", "ended"])
def test_programs_with_a_former_pin_leave_the_card_its_last_attempt(opensc, card, session):
    if session == "open":  # OpenSC itself would otherwise resend an open session's PIN
        opensc.configure("framework pkcs15 { use_pin_caching = false; }")
    key_id = TokenOpener.make(token_of(opensc)).object_id
    # Each copy of the module stands for a process, which knows nothing of the others' refusals.
    copies = [shutil.copy(opensc.module, f"{opensc.module}.{n}") for n in range(PIN_ATTEMPTS)]
    running = [TokenOpener.find(Token(TokenAddress(m, LABEL), Pin(PIN)), key_id) for m in copies]
    card.unplug()
    wiped = opensc.connect(card.serial, pin="222222")
    for opener in running:
        owner = thread_of(opener.token.address.module)
        if session == "ended":
            owner.do(ModuleThread.reinitialise)
        is_last = opener is running[-1]
        with pytest.raises(TokenAway if is_last else PinError, match="wrong PIN"):
            opener.check()
        owner.do(ModuleThread.reinitialise)
    assert wiped.attempts_left() == 1
    assert token_of(opensc, pin="222222").private_keys() == []
    assert wiped.attempts_left() == PIN_ATTEMPTS
