"""An identity's own sealing keys: renewed in time, kept long enough, never lost track of."""

from __future__ import annotations

import stat
import traceback
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ciphermq.errors import AlgorithmNotApproved, IdentityError, PassphraseError
from ciphermq.identity import sealing_keys
from ciphermq.identity.identity import KEY_RECORD_LIFETIME
from ciphermq.identity.sealing_keys import KEY_RECORD_RENEWAL, SealingKeys, UnapprovedKey
from ciphermq.protocol import keyrecord
from ciphermq.protocol.keyrecord import KeyRecord
from ciphermq.protocol.suites import Suite
from support.security.sealing import DAY_MS, NOW_MS, MemoryAuthority, Party

BOB = MemoryAuthority().party("bob")
LIFE_MS = KEY_RECORD_LIFETIME * 1000
RENEWAL_MS = KEY_RECORD_RENEWAL * 1000


@pytest.fixture
def keys(tmp_path: Path) -> SealingKeys:
    return SealingKeys.create(tmp_path / "sealing", Suite.X25519, None)


def record(keys: SealingKeys, now_ms: int = NOW_MS, party: Party = BOB) -> KeyRecord:
    made = keys.record(party.signer, "bob", now_ms, now_ms + LIFE_MS)
    return keyrecord.parse(made).record


def reopened(keys: SealingKeys) -> SealingKeys:
    return SealingKeys(keys.directory, None)


def test_the_first_key_is_current_and_stored_privately(keys: SealingKeys) -> None:
    assert keys.current.suite is Suite.X25519
    assert list(keys.keyring) == [keys.current]
    modes = {
        path.name: stat.S_IMODE(path.stat().st_mode)
        for path in [keys.directory, *keys.directory.iterdir()]
    }
    assert modes.pop("sealing") == 0o700
    assert set(modes.values()) == {0o600}
    assert set(modes) == {f"{keys.current.key_id.hex()}.key", "keys.json"}


def test_a_record_is_of_the_current_key(keys: SealingKeys) -> None:
    made = record(keys)
    assert made.key_id == keys.current.key_id
    assert made.public_key == keys.current.public_key
    assert made.version == NOW_MS
    assert (made.not_before_ms, made.not_after_ms) == (NOW_MS, NOW_MS + LIFE_MS)


def test_a_record_is_used_until_a_new_one_lasts_much_longer(keys: SealingKeys) -> None:
    """So a receiver that goes offline stays reachable for nearly a record's whole lifetime."""
    first = record(keys)
    assert record(keys, NOW_MS + RENEWAL_MS) == first
    assert record(reopened(keys), NOW_MS + RENEWAL_MS) == first
    second = record(keys, NOW_MS + RENEWAL_MS + 1)
    assert second.version > first.version
    assert second.key_id == first.key_id


def test_a_record_that_expires_with_its_certificate_is_used_until_then(keys: SealingKeys) -> None:
    end_ms = NOW_MS + 40 * DAY_MS
    made = keys.record(BOB.signer, "bob", NOW_MS, end_ms)
    assert keys.record(BOB.signer, "bob", end_ms, end_ms) == made
    assert keys.record(BOB.signer, "bob", end_ms + 1, end_ms + 2) != made


def test_a_record_of_a_former_release_gives_way_to_one_that_lasts(keys: SealingKeys) -> None:
    short = keys.new_record(BOB.signer, "bob", NOW_MS, NOW_MS + 30 * DAY_MS)
    assert keyrecord.parse(short).record != record(keys, NOW_MS + DAY_MS)


def test_another_certificate_takes_another_record(keys: SealingKeys) -> None:
    first = record(keys)
    renewed = MemoryAuthority().party("bob")
    second = record(keys, party=renewed)
    assert second.certificate_sha256 == renewed.signer.certificate_sha256
    assert second.version == first.version + 1


def test_a_clock_that_goes_back_does_not_bring_versions_back(keys: SealingKeys) -> None:
    first = record(keys)
    second = record(keys, NOW_MS - DAY_MS)
    assert second.version == first.version + 1
    assert second.not_before_ms == NOW_MS - DAY_MS


@settings(max_examples=12)  # each writes and syncs real files
@given(st.lists(st.integers(0, 10 * LIFE_MS), min_size=1, max_size=6))
def test_versions_rise_whatever_the_clock_does(
    tmp_path_factory: pytest.TempPathFactory, clock: list[int]
) -> None:
    keys = SealingKeys.create(tmp_path_factory.mktemp("own") / "keys", Suite.X25519, None)
    versions = []
    for step_ms in clock:
        now_ms = NOW_MS + step_ms
        made = keys.new_record(BOB.signer, "bob", now_ms, now_ms + LIFE_MS)
        versions.append(keyrecord.parse(made).record.version)
        keys = reopened(keys)
    assert versions == sorted(set(versions))


def test_a_new_key_is_taken_into_use_and_the_old_one_kept(keys: SealingKeys) -> None:
    old = keys.current
    first = record(keys)
    new = keys.rotate()
    assert keys.current is new
    assert new.suite is old.suite
    assert old.key_id in keys.keyring
    second = record(keys)
    assert (second.key_id, second.version) == (new.key_id, first.version + 1)
    again = reopened(keys)
    assert again.current.key_id == new.key_id
    assert again.keyring.find(old.key_id).public_key == old.public_key


def test_a_new_key_may_be_of_another_suite(keys: SealingKeys) -> None:
    assert keys.rotate(Suite.MLKEM768_X25519).suite is Suite.MLKEM768_X25519
    assert record(keys).suite is Suite.MLKEM768_X25519


def test_a_former_key_is_kept_until_its_owner_deletes_it(keys: SealingKeys) -> None:
    old = keys.current.key_id
    record(keys)
    keys.rotate()
    replaced_ms = NOW_MS + 100 * DAY_MS
    for years in range(3):
        record(keys, replaced_ms + years * 365 * DAY_MS)
    assert old in reopened(keys).keyring
    assert keys.prune(replaced_ms) == [], "until now others may have sealed to it"
    assert old in reopened(keys).keyring
    assert keys.prune(replaced_ms + DAY_MS) == [old]
    assert old not in keys.keyring
    assert old not in reopened(keys).keyring
    assert not (keys.directory / f"{old.hex()}.key").exists()
    # The current one stays, however old.
    assert keys.prune(NOW_MS * 2) == []


def test_a_key_is_deleted_with_the_copy_that_a_killed_writer_left(keys: SealingKeys) -> None:
    former = keys.directory / f"{keys.current.key_id.hex()}.key"
    secret, unrelated = former.read_bytes(), keys.directory / f".{former.name}.note"
    unrelated.touch()
    (keys.directory / f".{former.name}.0123456789abcdef").write_bytes(secret)
    keys.rotate()
    assert len(keys.prune(NOW_MS)) == 1
    assert all(each.read_bytes() != secret for each in keys.directory.iterdir())
    assert unrelated.exists()


def test_a_process_notices_a_key_that_another_took_into_use(keys: SealingKeys) -> None:
    other = reopened(keys)
    record(keys)
    new = other.rotate()
    assert keys.current.key_id != new.key_id
    record(other)
    assert record(keys).key_id == new.key_id
    assert keys.current.key_id == new.key_id


def test_a_key_half_taken_into_use_does_no_harm(keys: SealingKeys) -> None:
    """Killed after the key's file and before the state: the file is there, nothing names it."""
    stray = sealing_keys._write_new_key(keys.directory, Suite.X25519, None)
    again = reopened(keys)
    assert again.current.key_id == keys.current.key_id
    assert stray.key_id in again.keyring


def test_encrypted_keys_need_their_secret(tmp_path: Path) -> None:
    keys = SealingKeys.create(tmp_path / "sealing", Suite.X25519, b"secret")
    assert SealingKeys(keys.directory, b"secret").current.key_id == keys.current.key_id
    keys.rotate()
    assert len(SealingKeys(keys.directory, b"secret").keyring) == 2
    for wrong in (None, b"wrong"):
        with pytest.raises(PassphraseError):
            SealingKeys(keys.directory, wrong)


def test_a_lost_key_is_reported_at_the_start(keys: SealingKeys) -> None:
    (keys.directory / f"{keys.current.key_id.hex()}.key").unlink()
    with pytest.raises(IdentityError, match=keys.current.key_id.hex()):
        reopened(keys)


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("{}", "damaged"),
        ("", "damaged"),
        ('{"current": "../../etc/passwd"}', "damaged"),
        ('{"current": "00000000000000000000000000000000", "format": 2}', "format 2"),
    ],
)
def test_a_damaged_state_file_is_reported(keys: SealingKeys, text: str, named: str) -> None:
    path = keys.directory / "keys.json"
    path.write_text(text)
    with pytest.raises(IdentityError, match=named):
        reopened(keys)


def test_a_damaged_record_is_not_registered(keys: SealingKeys) -> None:
    record(keys)
    path = keys.directory / "record.pem"
    path.write_text("hello")
    with pytest.raises(IdentityError, match=r"record\.pem"):
        record(keys)
    path.unlink()
    assert record(keys).version == NOW_MS + 1


def test_an_unparsable_record_is_replaced(keys: SealingKeys) -> None:
    first = record(keys)
    from ciphermq.crypto.keystore.armour import armour

    path = keys.directory / "record.pem"
    path.write_bytes(armour("CIPHERMQ KEY RECORD", b"of some other program"))
    assert record(keys).version == first.version + 1


@pytest.mark.parametrize(
    "use",
    [lambda key: key.suite, lambda key: key.public_key, lambda key: key.unwrap(b"", b"")],
    ids=["suite", "public_key", "unwrap"],
)
def test_a_key_that_fips_mode_forbids_keeps_no_frames_of_earlier_calls(
    use: Callable[[UnapprovedKey], object],
) -> None:
    key = UnapprovedKey(b"id", AlgorithmNotApproved("X25519 is not approved"))
    frames = []
    for _ in range(3):
        with pytest.raises(AlgorithmNotApproved, match="X25519 is not approved") as raised:
            use(key)
        frames.append(len(traceback.extract_tb(raised.value.__traceback__)))
    assert frames == [frames[0]] * 3
