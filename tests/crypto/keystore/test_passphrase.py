"""Boxes that a passphrase opens."""

from __future__ import annotations

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciphermq.crypto.keystore import armour, passphrase
from ciphermq.crypto.keystore.passphrase import CHEAP, STRONG
from ciphermq.errors import PassphraseError

BOX = passphrase.seal(b"right", b"the secret", b"label", CHEAP)


def open_box(box: bytes, phrase: bytes = b"right", label: bytes = b"label") -> bytes:
    return passphrase.open_box(phrase, box, label, "the box")


@given(st.binary(min_size=1), st.binary(), st.binary())
def test_a_box_returns_what_was_put_in(phrase: bytes, secret: bytes, label: bytes) -> None:
    box = passphrase.seal(phrase, secret, label, CHEAP)
    assert open_box(box, phrase, label) == secret


def test_the_secret_is_not_to_be_seen() -> None:
    assert b"the secret" not in BOX


def test_two_boxes_of_the_same_differ() -> None:
    assert passphrase.seal(b"right", b"the secret", b"label", CHEAP) != BOX


@pytest.mark.parametrize(("phrase", "label"), [(b"wrong", b"label"), (b"right", b"lobel")])
def test_a_wrong_passphrase_or_purpose_does_not_open_a_box(phrase: bytes, label: bytes) -> None:
    with pytest.raises(PassphraseError, match=r"the box.*wrong"):
        open_box(BOX, phrase, label)


@given(st.integers(0, len(BOX) - 1), st.integers(1, 255))
def test_any_changed_byte_is_noticed(at: int, flip: int) -> None:
    # The byte that says how hard to work is changed only as far as a test has time for.
    if at == 5:
        flip &= 0x07
    changed = bytearray(BOX)
    changed[at] ^= flip or 1
    with pytest.raises(PassphraseError):
        open_box(bytes(changed))


@given(st.integers(0, len(BOX) - 1))
def test_any_cut_is_noticed(length: int) -> None:
    with pytest.raises(PassphraseError):
        open_box(BOX[:length])


@pytest.mark.parametrize(
    "cost", [(31, 8, 1), (20, 64, 1), (4, 0, 1), (4, 8, 0), (4, 8, 17), (0, 8, 1), (255, 255, 1)]
)
def test_a_box_cannot_ask_for_all_of_the_machine(cost: tuple[int, int, int]) -> None:
    greedy = BOX[:5] + struct.pack("BBB", *cost) + BOX[8:]
    with pytest.raises(PassphraseError, match="far more"):
        open_box(greedy)


@pytest.mark.parametrize("cost", [(17, 1, 1), (16, 1, 16), (20, 1, 1)])
def test_a_box_with_invalid_scrypt_parameters_is_refused(cost: tuple[int, int, int]) -> None:
    odd = BOX[:5] + struct.pack("BBB", *cost) + BOX[8:]
    with pytest.raises(PassphraseError, match="here"):
        open_box(odd)


@pytest.mark.long
def test_the_strong_cost_is_within_reason() -> None:
    assert open_box(passphrase.seal(b"x", b"s", b"l", STRONG), b"x", b"l") == b"s"


def test_an_empty_passphrase_is_refused() -> None:
    with pytest.raises(PassphraseError, match="empty"):
        passphrase.seal(b"", b"secret", b"label", CHEAP)
    with pytest.raises(PassphraseError, match="empty"):
        passphrase.to_bytes("")
    with pytest.raises(PassphraseError, match="empty"):
        open_box(BOX, b"")


def test_a_passphrase_is_the_same_from_every_keyboard() -> None:
    assert passphrase.to_bytes("caf\u00e9") == passphrase.to_bytes("cafe\u0301")


# --- armour ---------------------------------------------------------------------------------------


@given(st.binary(max_size=500))
def test_armour_comes_off_again(data: bytes) -> None:
    text = armour.armour("SOME THING", data)
    assert armour.label_of(text) == "SOME THING"
    assert armour.strip_armour("SOME THING", text) == data
    assert armour.strip_armour("SOME THING", b"\n" + text.replace(b"\n", b"\r\n")) == data
    assert max(map(len, text.splitlines())) <= 64


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"hello",
        armour.armour("OTHER", b"x"),
        armour.armour("THING", b"x" * 90)[:-10],
        armour.armour("THING", b"x") + b"more",
        b"before" + armour.armour("THING", b"x"),
        armour.armour("THING", b"x" * 9).replace(b"e", b"!", 1).replace(b"h", b"!"),
    ],
)
def test_incomplete_armour_is_refused(text: bytes) -> None:
    with pytest.raises(ValueError, match="THING"):
        armour.strip_armour("THING", text)


def test_what_is_not_armoured_has_no_label() -> None:
    assert armour.label_of(b"hello") is None
    assert armour.label_of(b"") is None
    assert armour.label_of(b"-----BEGIN \xff-----\n") == "\ufffd"


@pytest.mark.parametrize("saved", ["\ufeffgeheim", " geheim", "geheim \t", "\ufeff geheim "])
def test_invisible_characters_are_stripped_from_a_passphrase(saved: str) -> None:
    assert passphrase.to_bytes(saved) == b"geheim"


@pytest.mark.parametrize("once", ["geheim", "\ufeffgeheim"])
def test_a_mark_that_was_taken_for_a_part_of_the_passphrase_keeps_nobody_out(once: str) -> None:
    box = passphrase.seal(once.encode(), b"the secret", b"label", CHEAP)
    for typed in ("geheim", "\ufeffgeheim", " geheim"):
        assert passphrase.open_with(typed, box, b"label", "the box") == b"the secret"


def test_spaces_that_a_passphrase_was_made_with_open_it() -> None:
    box = passphrase.seal(b" two words ", b"the secret", b"label", CHEAP)
    assert passphrase.open_with(" two words ", box, b"label", "the box") == b"the secret"
    with pytest.raises(PassphraseError, match=r"the box.*wrong"):
        passphrase.open_with("other words", box, b"label", "the box")
