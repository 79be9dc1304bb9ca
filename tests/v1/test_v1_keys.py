"""Keys of 1.x: files, registration, fingerprints, seals."""

from __future__ import annotations

import base64
import hashlib
import logging
import stat
from pathlib import Path

import pytest

from ciphermq.errors import (
    IdentityError,
    KeyNotPinned,
    KeyRecordMalformed,
    PinnedKeyChanged,
    WrapRefused,
)
from ciphermq.protocol.v1_format import SessionSeal
from ciphermq.v1 import keys
from ciphermq.v1.client.key_cache import check_pinned
from ciphermq.v1.keys import V1Key

OTHER = {SessionSeal.V1_4: SessionSeal.V1_5, SessionSeal.V1_5: SessionSeal.V1_4}


@pytest.fixture
def key() -> V1Key:
    return V1Key(hashlib.sha256(b"a test's key").digest())


def test_a_pair_is_made_as_1_x_has_it(tmp_path: Path) -> None:
    key = V1Key.create(tmp_path / "keys")
    private, public = (
        tmp_path / "keys" / name for name in ("receiver_private.key", "receiver_public.key")
    )
    assert stat.S_IMODE(private.stat().st_mode) == 0o600
    assert stat.S_IMODE(public.stat().st_mode) == 0o644
    assert len(base64.b64decode(private.read_bytes(), validate=True)) == 32
    assert V1Key.load(private).public_key == key.public_key
    assert keys.load_public_key(public) == key.public_key
    assert keys.read_public_key(public.read_text()) == key.public_key


def test_a_pair_is_never_written_over(tmp_path: Path) -> None:
    V1Key.create(tmp_path)
    before = (tmp_path / "receiver_private.key").read_bytes()
    with pytest.raises(IdentityError, match="receiver_private"):
        V1Key.create(tmp_path)
    assert (tmp_path / "receiver_private.key").read_bytes() == before


def test_an_unwritable_key_pair_is_an_identity_error(tmp_path: Path) -> None:
    (tmp_path / "receiver_private.key").symlink_to(tmp_path / "nowhere" / "key")
    with pytest.raises(IdentityError):
        V1Key.create(tmp_path)


def test_white_space_around_a_key_is_let_pass(tmp_path: Path, key: V1Key) -> None:
    path = tmp_path / "k"
    path.touch(0o600)
    path.write_text(f"\n {keys.write_public_key(key._private)}\r\n")
    assert V1Key.load(path).public_key == key.public_key


@pytest.mark.parametrize("mode", [0o600, 0o644])
def test_a_key_that_others_can_read_is_warned_about(
    tmp_path: Path, mode: int, caplog: pytest.LogCaptureFixture
) -> None:
    V1Key.create(tmp_path)
    path = tmp_path / "receiver_private.key"
    path.chmod(mode)
    with caplog.at_level(logging.WARNING, logger="ciphermq"):
        V1Key.load(path)
    assert ("chmod 600" in caplog.text) == (mode != 0o600)


@pytest.mark.parametrize("content", [b"", b"A" * 43, b"AAAA", b"!" * 44, b"\xff" * 32, b"A" * 88])
def test_a_file_that_holds_no_key_is_refused(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "receiver_private.key"
    path.write_bytes(content)
    with pytest.raises(IdentityError, match="private key"):
        V1Key.load(path)
    with pytest.raises(IdentityError, match="public key"):
        keys.load_public_key(path)


def test_an_absent_key_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(IdentityError, match="missing"):
        V1Key.load(tmp_path / "nothing")
    with pytest.raises(IdentityError, match="directory"):
        V1Key.load(tmp_path)


def test_a_private_key_is_never_printed(key: V1Key) -> None:
    shown = f"{key!r} {key}"
    assert keys.fingerprint(key.public_key) in shown
    assert key._private.hex() not in shown
    assert keys.write_public_key(key._private) not in shown


def test_a_private_key_of_another_length_is_refused() -> None:
    with pytest.raises(IdentityError, match="not 31"):
        V1Key(bytes(31))


# --- as registered --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text",
    [
        "",
        "AAAA",
        "A" * 43 + "!",
        "A" * 44,
        "A" * 43 + "=",  # all zero: whatever is sealed to it, anyone can open
        base64.b64encode(b"\1" + bytes(31)).decode(),
        base64.b64encode(bytes(33)).decode(),
        "ключ",
        base64.b64encode(b"\7" * 32).decode() + "\n",
    ],
)
def test_a_malformed_public_key_is_refused(text: str) -> None:
    with pytest.raises(KeyRecordMalformed):
        keys.read_public_key(text)


def test_nothing_is_sealed_to_a_key_of_low_order() -> None:
    for how in SessionSeal:
        for low in (bytes(32), b"\1" + bytes(31)):
            with pytest.raises(KeyRecordMalformed):
                keys.seal(how, low, bytes(32))
        with pytest.raises(KeyRecordMalformed):
            keys.seal(how, bytes(31), bytes(32))


def test_a_key_is_sealed_to_only_under_its_pinned_fingerprint(key: V1Key) -> None:
    public = key.public_key
    fingerprint = hashlib.sha256(public).hexdigest()
    assert check_pinned("bob", public, fingerprint) == public
    assert check_pinned("bob", public, fingerprint.upper()) == public
    with pytest.raises(KeyNotPinned, match=fingerprint):
        check_pinned("bob", public, None)
    with pytest.raises(PinnedKeyChanged, match="0000"):
        check_pinned("bob", public, "0" * 64)


# --- seals ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", SessionSeal)
def test_a_seal_opens_as_what_it_was_made(how: SessionSeal, key: V1Key) -> None:
    session_key = bytes(range(32))
    sealed = keys.seal(how, key.public_key, session_key)
    assert len(sealed) == keys.SEALED_SIZE == 80
    assert key.unseal(how, sealed) == session_key
    assert keys.seal(how, key.public_key, session_key) != sealed
    with pytest.raises(WrapRefused, match=f"as {how.value},"):
        key.unseal(OTHER[how], sealed)


@pytest.mark.parametrize("how", SessionSeal)
def test_every_changed_byte_of_a_seal_is_noticed(how: SessionSeal, key: V1Key) -> None:
    sealed = keys.seal(how, key.public_key, bytes(32))
    # The top bit of the ephemeral key too, which X25519 itself leaves out (RFC 7748, section 5).
    for at, bit in [*((at, 1) for at in range(len(sealed))), (31, 0x80)]:
        changed = bytearray(sealed)
        changed[at] ^= bit
        with pytest.raises(WrapRefused, match="decrypted"):
            key.unseal(how, bytes(changed))


@pytest.mark.parametrize("how", SessionSeal)
@pytest.mark.parametrize("size", [0, 32, 79, 81])
def test_a_seal_of_another_length_is_refused(how: SessionSeal, size: int, key: V1Key) -> None:
    with pytest.raises(WrapRefused, match=f"not {size}"):
        key.unseal(how, bytes(size))


@pytest.mark.parametrize("how", SessionSeal)
def test_a_seal_for_another_key_is_refused(how: SessionSeal, key: V1Key) -> None:
    sealed = keys.seal(how, V1Key(bytes(range(32))).public_key, bytes(32))
    with pytest.raises(WrapRefused, match="decrypted"):
        key.unseal(how, sealed)
