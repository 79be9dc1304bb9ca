"""The files of an identity with a rotation schedule: settings, places, passphrases and crashes."""

from __future__ import annotations

import gc
import json
import shutil
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ciphermq._common import disk
from ciphermq._common.clock import now_ms
from ciphermq.crypto.keystore.passphrase import CHEAP
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.errors import ConfigError, IdentityError, PassphraseError
from ciphermq.identity import bundle, enrol, tokens
from ciphermq.identity.directory import IdentityDirectory
from ciphermq.identity.files import IdentitySettings
from ciphermq.identity.identity import Identity, read_secret
from ciphermq.identity.scheduled_keys import ScheduledKeys
from ciphermq.identity.seed_file import read_seeds
from ciphermq.protocol import keyrecord
from support.queues.deployment import Deployment
from support.security.scheduled import schedule

pytestmark = pytest.mark.extended

HEAD = 'name = "bob"\nurl = ""\n'
TOKEN = 'custody = "pkcs11"\nsuite = "P256"\n[token]\nmodule = "m.so"\nlabel = "a"\n'


def keys_of(path: Path, passphrase: str | None = None) -> ScheduledKeys:
    keys = Identity.load(path, passphrase).scheduled_keys
    assert keys is not None
    return keys


@pytest.fixture
def bob_path(deployment: Deployment) -> Path:
    """With periods so long that none ends during a test, on all days but one in a year."""
    return schedule(deployment.identity("bob"), every_days=300, retention_days=400)


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("[rotation]\nevery_days = 0", "every_days"),
        ("[rotation]\noffline_days = -1", "offline_days"),
        ("[rotation]\nevery_days = 351\nretention_days = 900", "364"),
        ("[rotation]\nretention_days = 21", "22"),
        ("[rotation]\nretention_days = 1001", "1000"),
        ("[rotation]\nmax_retention_days = 29", "max_retention_days"),
        ('[rotation]\nevery_days = "7d"', "every_days = '7d'"),
        ("[rotation]\nretention_days = 30.5", "retention_days = 30.5"),
        ("[rotation]\nevery = 7", "'every'.*every_days"),
        (f"{TOKEN}[rotation]", "pkcs11"),
    ],
)
def test_a_schedule_that_cant_hold_is_refused(text: str, named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        IdentitySettings.parse(f"{HEAD}{text}".encode(), "identity.toml")


def test_an_empty_section_is_a_schedule_and_no_section_is_none() -> None:
    found = IdentitySettings.parse(f"{HEAD}[rotation]".encode(), "identity.toml")
    assert found.rotation is not None
    assert (found.rotation.record_days, found.rotation.limit_days) == (21, 90)
    assert IdentitySettings.parse(found.to_toml(), "identity.toml") == found
    assert b"rotation" not in IdentitySettings("bob", "").to_toml()


def test_keys_must_be_in_a_state_directory_that_lasts(
    bob_path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CIPHERMQ_STATE_HOME", str(tmp_path / "volume"))
    (first_key,) = bob_path.glob("sealing/*.key")
    with pytest.raises(IdentityError, match=first_key.name):
        Identity.load(bob_path)
    target = IdentityDirectory(bob_path).state / "sealing"
    shutil.move(bob_path / "sealing", target)
    before = sorted(bob_path.rglob("*"))
    Identity.load(bob_path).key_record(now_ms())
    assert (target / "seeds.json").exists()
    assert sorted(bob_path.rglob("*")) == before

    monkeypatch.setenv("CIPHERMQ_STATE_HOME", str(tmp_path / "empty"))
    with pytest.raises(IdentityError, match="CIPHERMQ_STATE_HOME"):
        Identity.load(bob_path)
    assert not list((tmp_path / "empty").rglob("seeds.json"))


def test_a_passphrase_protects_the_seeds_also_in_an_export(
    deployment: Deployment, tmp_path: Path
) -> None:
    path = schedule(deployment.add("carol", passphrase="correct horse"))
    key = keys_of(path, "correct horse").rotate()
    with pytest.raises(PassphraseError):
        read_seeds(path / "sealing", None)
    exported = bundle.unpack(enrol.export(path, None, CHEAP))
    enrol.import_identity(exported, tmp_path / "imported", now_ms())
    assert key.key_id in keys_of(tmp_path / "imported", "correct horse").keyring

    password = read_secret(path, "correct horse", None)
    seeds = read_seeds(path / "sealing", password)
    tokens._rewrite(path, password, None)  # as `hsm unwrap` does
    assert read_seeds(path / "sealing", None) == seeds


def test_a_new_certificate_key_brings_a_new_seed(deployment: Deployment, bob_path: Path) -> None:
    former = keys_of(bob_path).current.key_id
    enrol.renew_with_new_key(
        bob_path, authority=deployment.authority, now_ms=now_ms(), passphrase=None
    )
    keys = keys_of(bob_path)
    assert former in keys.keyring
    assert former != keys.current.key_id
    assert len(read_seeds(keys.directory, None).held) == 2


def test_a_record_follows_a_renewed_certificate(deployment: Deployment) -> None:
    path = schedule(deployment.add("carol", lifetime=5 * 86_400))
    carol = Identity.load(path)
    first = keyrecord.parse(carol.key_record(now_ms())).record
    assert first.not_after_ms <= now_ms() + 5 * DAY_MS
    enrol.renew(path, authority=deployment.authority, now_ms=now_ms())
    carol.refresh()
    second = keyrecord.parse(carol.key_record(now_ms())).record
    assert second.certificate_sha256 == carol.signer.certificate_sha256
    assert 14 * DAY_MS < second.not_after_ms - now_ms() < 22 * DAY_MS


def test_a_process_without_the_section_says_what_it_lacks(bob_path: Path) -> None:
    Identity.load(bob_path).key_record(now_ms())
    text = (bob_path / "identity.toml").read_text()
    (bob_path / "identity.toml").write_text(text.partition("[rotation]")[0])
    with pytest.raises(IdentityError, match=r"\[rotation\]"):
        Identity.load(bob_path)


class _Killed(BaseException):
    pass


def test_a_kill_at_any_write_loses_no_key_and_leaves_none(
    bob_path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    today, write = now_ms() // DAY_MS, disk.write_file
    keys_of(bob_path).rotate()
    needed = keys_of(bob_path).current.key_id
    left = 0

    def dying(path: Path, data: bytes, **options: Any) -> None:
        nonlocal left
        left -= 1
        if left == 0:
            write(disk._temporary_name(path), data)
            raise _Killed
        write(path, data, **options)

    def work(path: Path) -> None:
        identity = Identity.load(path)
        assert identity.scheduled_keys is not None
        identity.key_record(now_ms())
        identity.scheduled_keys.note_check(now_ms())
        identity.scheduled_keys.delete_before(today, today + 2)

    monkeypatch.setattr(disk, "write_file", dying)
    for count in range(1, 7):
        path, left = shutil.copytree(bob_path, tmp_path / str(count)), count
        with pytest.raises(_Killed):
            work(path)
        keys = keys_of(path)
        assert needed in keys.keyring
        assert keys.lost() == []
        work(path)
        assert not [*path.glob("sealing/*.key"), *path.glob("sealing/.*.key.*")]
        assert [each.name for each in path.glob("sealing/*seeds*")] == ["seeds.json"]
        assert keys_of(path).first_day == today


def test_processes_that_share_a_directory_drop_what_another_deletes(bob_path: Path) -> None:
    one, other = keys_of(bob_path), keys_of(bob_path)
    Identity.load(bob_path).key_record(now_ms())
    assert one.note_check(now_ms()) == 0
    assert other.note_check(now_ms()) is None
    before = {key.key_id for key in other.keyring}
    one.delete_before(now_ms() // DAY_MS + 2, now_ms() // DAY_MS + 2)
    other.reload()
    assert before.isdisjoint(key.key_id for key in other.keyring)
    assert other.current.key_id == one.current.key_id


_VALUES = st.one_of(st.integers(), st.text(max_size=50), st.booleans(), st.none(), st.just([]))


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_a_damaged_file_never_gives_other_keys(bob_path: Path, data: st.DataObject) -> None:
    path = bob_path / "sealing" / "seeds.json"
    if not path.exists():
        keys_of(bob_path)
    good = path.read_bytes()
    seed = read_seeds(path.parent, None).held[0].seed
    content = json.loads(good)
    place = data.draw(st.sampled_from([content, content["seeds"][0]]))
    place[data.draw(st.sampled_from(sorted(place)))] = data.draw(_VALUES)
    at = data.draw(st.integers(0, len(good) - 1))
    flipped = good[:at] + data.draw(st.binary(max_size=2)) + good[at + 1 :]
    try:
        for text in (json.dumps(content).encode(), flipped):
            path.write_bytes(text)
            with suppress(IdentityError):
                assert read_seeds(path.parent, None).held[0].seed == seed
    finally:
        path.write_bytes(good)


def test_no_key_is_certified_for_an_identity_whose_seed_was_moved_away(
    deployment: Deployment, bob_path: Path, tmp_path: Path
) -> None:
    """The CA would no longer renew the key that is in use."""
    shutil.move(bob_path / "sealing", tmp_path / "volume")
    ca = deployment.authority
    with pytest.raises(IdentityError):
        enrol.renew_with_new_key(bob_path, authority=ca, now_ms=now_ms(), passphrase=None)
    assert len(ca.issued_to("bob")) == 1


@pytest.mark.parametrize("remedy", ["the new seed", "a seed of its own"])
def test_a_mount_with_a_new_certificate_key_doesnt_go_on_with_the_stolen_seed(
    deployment: Deployment,
    bob_path: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    remedy: str,
) -> None:
    def mounted(name: str) -> Identity:
        with monkeypatch.context() as patch:
            patch.setenv("CIPHERMQ_STATE_HOME", str(tmp_path / "volume"))
            state = IdentityDirectory(tmp_path / name).state / "sealing"
            if not state.exists():
                shutil.copytree(bob_path / "sealing", state)
            return Identity.load(tmp_path / name)

    bundle.write_flat(bob_path, tmp_path / "first", sealing=False)
    stolen = keyrecord.parse(mounted("first").key_record(now_ms())).record.key_id
    ca = deployment.authority
    enrol.renew_with_new_key(bob_path, authority=ca, now_ms=now_ms(), passphrase=None)
    bundle.write_flat(bob_path, tmp_path / "second", sealing=False)
    bob = mounted("second")
    for sign in (bob.key_record, bob.make_key_record):
        with pytest.raises(IdentityError, match="--new-key"):
            sign(now_ms())
    if remedy == "the new seed":
        shutil.copy(bob_path / "sealing" / "seeds.json", bob.keys.directory)
    else:
        bob.rotate_key(now_ms())
    assert keyrecord.parse(bob.key_record(now_ms())).record.key_id != stolen


def test_another_thread_may_derive_a_key_during_a_reload(bob_path: Path) -> None:
    keys = keys_of(bob_path)
    keys.reload()
    seed, made_ms = read_seeds(keys.directory, None).held[-1]
    day = now_ms() // DAY_MS + 2
    seed = seed.advanced_to(day)
    derived = []

    def derive_a_key(_phase: str, _details: object) -> None:
        # A collection lets other threads run, even in the middle of a built-in function.
        if sys._getframe(1).f_code.co_name == "_forget_deleted" and len(derived) < 200:
            derived.append(keys._key_of(seed.advanced_to(day + len(derived)), made_ms).key_id)

    thresholds = gc.get_threshold()
    gc.collect()  # this empties Python's store of spare tuples, whose use starts no collection
    gc.callbacks.append(derive_a_key)
    gc.set_threshold(1)
    try:
        keys.reload()
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(derive_a_key)
    assert all(map(keys.is_stored, derived))


@pytest.mark.long
def test_another_thread_may_forget_a_key_during_a_reload(bob_path: Path) -> None:
    keys = keys_of(bob_path)
    keys.reload()
    seed, made_ms = read_seeds(keys.directory, None).held[-1]
    day = now_ms() // DAY_MS + 2
    extra = [seed.advanced_to(day + ahead) for ahead in range(40)]
    for each in extra:
        keys._key_of(each, made_ms)
    kept = set(keys._derived) - set(extra)
    hoard = []

    def forget_a_key(phase: str, _details: object) -> None:
        if phase == "stop":
            # A collection stands in for a switch of threads. Python starts none when it reuses a
            # spare dictionary for the copy, so we use up the spare ones.
            hoard.extend({} for _ in range(100))
            if sys._getframe(1).f_code.co_name == "_forget_deleted" and extra:
                del keys._derived[extra.pop()]

    thresholds = gc.get_threshold()
    gc.callbacks.append(forget_a_key)
    gc.set_threshold(1)
    try:
        keys._forget_deleted(keys._seeds.held)
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(forget_a_key)
    assert set(keys._derived) == kept | set(extra)


def test_a_key_may_be_derived_while_the_keyring_is_listed(bob_path: Path) -> None:
    keys = keys_of(bob_path)
    seed, made_ms = read_seeds(keys.directory, None).held[-1]
    before = list(keys.keyring)
    listing = iter(keys.keyring)
    keys._key_of(seed.advanced_to(now_ms() // DAY_MS + 5), made_ms)
    assert len(keys.keyring) == len(before) + 1
    assert list(listing) == before
