"""The sealing (decryption) keys of an identity that has ``[rotation]`` in ``identity.toml``.

Each day has its own key, which is derived from a secret seed (`ciphermq.crypto.keystore.seeds`).
Only the seeds are stored. This machine's clock chooses the current key. That choice changes nothing
on disk, so a wrong clock can't lose a key. Only `delete_before` deletes keys, and
`ciphermq.client.rotation` decides when.

The first seed is derived from the key that the identity had when it got its schedule. So existing
copies of the identity need only the new setting, and no new secret.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from ciphermq._common import clock, disk, limits, system
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import exists
from ciphermq._common.telemetry import OutageLog, get_logger
from ciphermq.crypto import fips, key_records
from ciphermq.crypto.keystore.files import FileOpener
from ciphermq.crypto.keystore.interface import Opener, Signer
from ciphermq.crypto.keystore.seeds import KeySeed
from ciphermq.crypto.pki import dates
from ciphermq.crypto.pki.dates import DAY_MS
from ciphermq.errors import AlgorithmNotApproved, IdentityError, KeyRecordMalformed
from ciphermq.identity import files, sealing_keys
from ciphermq.identity.directory import STATE_VARIABLE, IdentityDirectory
from ciphermq.identity.files import RotationSettings
from ciphermq.identity.key_offers import OFFERS, read_offers, scheduled_end_ms, write_offers
from ciphermq.identity.sealing_keys import (
    KEY_SUFFIX,
    SEEDS,
    STATE,
    STILL_USED_MS,
    SealingKeys,
    SealingKeysState,
    UnapprovedKey,
    locked,
)
from ciphermq.identity.seed_file import HeldSeed, Seeds, read_seeds, write_seeds
from ciphermq.protocol import keyrecord
from ciphermq.protocol.keyrecord import KeyRecord
from ciphermq.protocol.suites import Suite

if TYPE_CHECKING:
    from cryptography import x509

    from ciphermq.crypto.keystore.pkcs11.token import Token

_MAX_DERIVED_DAYS: Final = limits.CA_LIFETIME // limits.DAY
"""The most days for which keys are derived from one seed. A clock that asks for more is wrong, and
following it would keep the process busy for minutes.
"""
_DAYS_AHEAD: Final = 400
"""How many days into the future to search for an unknown daily key. Another copy of this identity,
whose clock was up to a year ahead, may have registered such a key with the broker, and deleted its
own earlier keys.
"""
_CHECK_GAP_MS: Final = 50 * 60_000
"""The least time between two checks for keys to delete; a little less than the hourly interval."""

_log = get_logger("client")


class _DerivedKey(NamedTuple):
    opener: FileOpener
    made_ms: int
    """When the seed of this key was made (`HeldSeed.made_ms`). This also identifies the seed."""
    day: int


class ScheduledKeys(SealingKeys):
    """An identity's keys under a rotation schedule.

    These are the keys derived from its seeds, and any key files from before it had the schedule.
    """

    @holds_secrets
    def __init__(
        self,
        directory: IdentityDirectory,
        secret: bytes | None,
        schedule: RotationSettings,
        token: Token | None = None,
    ) -> None:
        """Load the keys, and create the first seed if there is none.

        Raises `IdentityError` if the keys are unusable, or are stored where they can't be deleted
        or would not survive a restart.
        """
        check_place(directory)
        self.schedule = schedule
        self.held_groups: dict[str, bool] = {}
        """For each group that this identity owns, whether the group's last key change had to keep
        former keys that were due for deletion.
        """
        self._outage = OutageLog(_log, "the sealing key is rotated again")
        self._note_failures = OutageLog(_log, None)
        self._seeds: Seeds
        self._derived: dict[KeySeed, _DerivedKey] = {}
        self._in_files: dict[bytes, None] = {}
        self._file_days: list[int] = []
        """For each key file from before the rotation schedule, the last day on which senders may
        have encrypted to that key.
        """
        self._last_derivation: tuple[tuple[HeldSeed, ...], int, int] | None = None
        """The inputs of the last key derivation (the seeds, the last day, and the step in days), so
        that the same keys aren't derived again.
        """
        sealing = directory.state / files.SEALING
        if not exists(sealing / SEEDS):
            certified_ms = dates.to_ms(directory.certificate().not_valid_before_utc)
            # The daily keys are derived from a secret seed, which can't yield keys for days before
            # its start. So start the seed well in the past: another copy of the identity may have
            # begun its schedule earlier, and this machine's clock may be ahead.
            day = min(clock.now_ms(), certified_ms) // DAY_MS - schedule.limit_days
            _make_first_seed(sealing, secret, token, day)
        super().__init__(sealing, secret, token=token)

    # --- the keys in memory ---------------------------------------------------------------------

    def reload(self) -> None:
        """Bring the keys in memory up to date with today's date and other processes' changes.

        This derives the key of every day, not only of the days on which this schedule changes keys.
        A copy of the identity with another schedule may have registered any of those keys.
        """
        self._follow(step=1)

    def is_stored(self, key_id: bytes) -> bool:
        """Return whether the key is in the keyring.

        A derived key has no file to look for, but `reload` removes deleted keys from the keyring.
        """
        return key_id in self.keyring

    def look_ahead(self, key_id: bytes, made_ms: int | None = None) -> bool:
        """See `SealingKeys.look_ahead`."""
        if key_id in self.keyring or super().look_ahead(key_id):
            return True
        today = clock.now_ms() // DAY_MS
        days = range(today, today + _DAYS_AHEAD)
        if made_ms is not None:
            last = min(made_ms // DAY_MS + 1, today + _MAX_DERIVED_DAYS)
            days = range(max(today, last - self.schedule.record_days - 2), last + 1)
        for seed, seed_ms in self._seeds.held:
            later = seed
            for day in (
                days if fips.allows(seed.suite) and today < seed.day + _MAX_DERIVED_DAYS else ()
            ):
                later = later.advanced_to(day)
                if later.opener().key_id == key_id:
                    self._key_of(later, seed_ms)
                    return True
        return False

    def _load(self) -> None:
        self._follow(self.schedule.every_days)

    def _follow(self, step: int) -> None:
        self._in_files |= dict.fromkeys(self._load_files())
        self._seeds = seeds = read_seeds(self.directory, self._secret)
        present = seeds.held[-1].seed
        today = min(clock.now_ms() // DAY_MS, present.day + _MAX_DERIVED_DAYS)
        # Derive tomorrow's key too, because around midnight the clock of another copy of the
        # identity may be a few minutes ahead.
        if self._last_derivation not in ((seeds.held, today + 1, step), (seeds.held, today + 1, 1)):
            for held in seeds.held:
                self._derive(held, today + 1, step)
            self._last_derivation = seeds.held, today + 1, step
        self._forget_deleted(seeds.held)
        self._read_file_days()
        try:
            seed = present.advanced_to(self.schedule.period_of(today))
            self._current = self._key_of(seed, seeds.held[-1].made_ms)
        except AlgorithmNotApproved as error:
            self._current = UnapprovedKey(bytes.fromhex(self._state().current), error)

    def _read_file_days(self) -> None:
        ends_ms = self._state().ends_ms if self._in_files else {}
        self._file_days = [end // DAY_MS for end in ends_ms.values()]

    def _derive(self, held: HeldSeed, last_day: int, step: int) -> None:
        seed = held.seed
        while fips.allows(seed.suite):
            self._key_of(seed, held.made_ms)
            if (day := seed.day - seed.day % step + step) > last_day:
                return
            seed = seed.advanced_to(day)

    def _key_of(self, seed: KeySeed, made_ms: int) -> FileOpener:
        key = self._derived.get(seed)
        if key is None:
            key = self._derived[seed] = _DerivedKey(seed.opener(), made_ms, seed.day)
        self.keyring.add(key.opener)
        return key.opener

    def _forget_deleted(self, held: tuple[HeldSeed, ...]) -> None:
        """Remove deleted keys from the keyring.

        `held` has the seeds (the secrets from which daily keys are derived) that the caller has
        read. Another thread may already have read newer seeds, and derived keys from them. Those
        keys must stay. So we remove a derived key only if its seed is older than all seeds in
        `held`, or if its seed in `held` now starts after the key's day.
        """
        first_days = {each.made_ms: each.seed.day for each in held}
        # Another thread may add or remove a key during this loop, so we iterate over a copy.
        for seed, key in dict(self._derived).items():
            if key.made_ms < held[0].made_ms or key.day < first_days.get(key.made_ms, 0):
                self._derived.pop(seed, None)
                self.keyring.remove(key.opener.key_id)
        for key_id in list(self._in_files):
            if not exists(self.directory / f"{key_id.hex()}{KEY_SUFFIX}"):
                self._in_files.pop(key_id, None)
                self.keyring.remove(key_id)

    def _find(self, key_id: bytes) -> _DerivedKey | None:
        found = list(self._derived.values())
        return next((key for key in found if key.opener.key_id == key_id), None)

    def lost(self) -> list[str]:
        """Return the ids of missing key files, and a note for each seed that FIPS mode forbids."""
        suites = (each.seed.suite for each in self._seeds.held)
        return super().lost() + [f"a seed of {s.name}" for s in suites if not fips.allows(s)]

    # --- records --------------------------------------------------------------------------------

    def record(self, signer: Signer, client: str, now_ms: int, not_after_ms: int) -> bytes:
        """See `SealingKeys.record`. Each rotation period has a new key, and so a new record."""
        self._load()
        end_ms = self._record_end(self._current, now_ms, not_after_ms)
        try:
            record = super().record(signer, client, now_ms, end_ms)
        except IdentityError as error:
            # The next key is due, but its record can't be written, as when the disk is full. That
            # must not stop receivers. They can still derive every key, so we keep the last record
            # while it is valid.
            last = self.last_record()
            if last is None or not self._is_still_valid(keyrecord.parse(last).record, now_ms):
                raise
            self._outage.error(
                "the sealing key can't be rotated: the last record stays", error=str(error)
            )
            return last
        self._outage.end()
        # Signing a record of a derived key sets a time after which senders no longer use the old
        # key files. So we read those times again.
        self._read_file_days()
        return record

    def new_record(
        self, signer: Signer, client: str, now_ms: int, not_after_ms: int, *, after: int = 0
    ) -> bytes:
        """See `SealingKeys.new_record`. The new record's offer is noted before anyone gets it."""
        self._note_last_offer()
        record = super().new_record(signer, client, now_ms, not_after_ms, after=after)
        self.note_offer(record)
        return record

    def _note_last_offer(self) -> None:
        # The last record may come from an earlier release, or from an export, and so lack a note.
        with suppress(IdentityError):
            if (last := self.last_record()) is not None:
                self.note_offer(last)

    def note_offer(self, record: bytes) -> None:
        """See `SealingKeys.note_offer`. A failure is logged, so that it stops no receiver.

        The record need not be verified, because a note never keeps a key beyond the hard limit.
        """
        try:
            offered = keyrecord.parse(record).record
        except KeyRecordMalformed:
            return
        try:
            day = self.first_day_of([offered.key_id])
            if day and read_offers(self.directory).get(day, 0) < offered.not_after_ms:
                with locked(self.directory):
                    offers = self._offers()
                    offers[day] = max(offers.get(day, 0), offered.not_after_ms)
                    write_offers(self.directory, offers)
        except IdentityError as error:
            self._note_failures.error("a key record's expiry can't be noted", error=str(error))
        else:
            self._note_failures.end()

    def _offers(self) -> dict[int, int]:
        """Return the notes on the keys that are not deleted yet."""
        offers = read_offers(self.directory)
        return {day: end_ms for day, end_ms in offers.items() if day >= self.first_day}

    def first_day_needed(self, sealed_ms: int) -> int:
        """Return the day of the oldest key that a message sealed at `sealed_ms` or later may need.

        A key without a note may have been offered by another copy of the identity, for which we
        assume today's schedule. Raises `IdentityError` if the notes can't be read.
        """
        # The margin of one day is for a sender's clock that is ahead.
        sealed_day = sealed_ms // DAY_MS - 1
        noted = [day for day, end_ms in self._offers().items() if end_ms // DAY_MS >= sealed_day]
        return min([sealed_day - self.schedule.record_days, *noted])

    def cached_day(self, now_ms: int) -> int | None:
        """Return the day of a key that has just been replaced, or None if there is none.

        Senders use such a key until they fetch the record again. After the schedule was shortened,
        that key can be due for deletion at the moment when it is replaced.
        """
        last = self.last_record()
        if last is None or keyrecord.parse(last).record.not_before_ms + STILL_USED_MS < now_ms:
            return None
        current_day = self.first_day_of([self._current.key_id]) or 0
        valid = [day for day, end_ms in self._offers().items() if end_ms >= now_ms]
        return max((day for day in valid if day < current_day), default=None)

    def _is_still_valid(self, record: KeyRecord, now_ms: int) -> bool:
        key = self._find(record.key_id)
        is_present_seeds = key is not None and key.made_ms == self._seeds.held[-1].made_ms
        return is_present_seeds and record.not_before_ms <= now_ms <= record.not_after_ms

    def _record_end(self, key: Opener, now_ms: int, not_after_ms: int) -> int:
        """Return when the record of `key` expires.

        All copies of the identity compute the same time, so each knows when a key's last record
        expires.
        """
        derived = self._find(key.key_id)
        end_ms = not_after_ms if derived is None else scheduled_end_ms(self.schedule, derived.day)
        return max(now_ms + 1, min(not_after_ms, end_ms))

    def _note_end(self, state: SealingKeysState, not_after_ms: int) -> None:
        """Do nothing: expiry times are tracked for key files, and a derived key has no file."""

    def check_new_seed(self, certificate: x509.Certificate) -> None:
        """Raise `IdentityError` if the certificate has a new key, but the seed is unchanged.

        The seed is the secret from which the decryption keys are derived. "New" and "unchanged" are
        relative to the last key record that was signed. Whoever has stolen the former certificate
        key may have the seed too, and could derive all later decryption keys from it.
        """
        if (last := self.last_record()) is None:
            return
        signed = keyrecord.parse(last)
        if key_records.is_signed_by(signed, certificate):
            return
        self._load()
        key, made_ms = self._find(signed.record.key_id), self._seeds.held[-1].made_ms
        if made_ms < signed.record.not_before_ms if key is None else made_ms == key.made_ms:
            raise IdentityError(
                f"{signed.record.client!r} has a new certificate key, but the seed in "
                f"{self.directory} was in use with the former one, and a thief may have it: put a "
                f"newer {files.SEALING}/ there, or run `ciphermq keys renew --new-key` here"
            )

    def prefers(self, known: KeyRecord, own: bytes) -> bool:
        """Return whether the broker should keep its key record, `known`, rather than get `own`.

        `known` must be verified already.

        Raises `IdentityError` if the key in `known` comes from a seed that this copy of the
        identity lacks.
        """
        self.look_ahead(known.key_id)
        ours = keyrecord.parse(own).record
        if known.key_id == ours.key_id:
            return (known.not_after_ms, known.version) > (ours.not_after_ms, ours.version)
        if known.key_id in self.keyring:
            theirs, mine = self._find(known.key_id), self._find(ours.key_id)
            return theirs is not None and (mine is None or theirs[1:] > mine[1:])
        # The key in the broker's record is unknown here, so it may come from a new seed that
        # another copy of the identity has made. We replace the broker's record with ours only if it
        # is older than our seed. Comparing the two records' versions would be unsafe: after this
        # copy's next key change, our record would have the higher version. It would then bring back
        # a key from the replaced seed, which a thief may have.
        present = self._seeds.held[-1]
        if known.not_before_ms < max(present.made_ms, present.seed.day * DAY_MS):
            return False
        raise IdentityError(
            f"another copy of {known.client!r} has registered a key that the seeds in "
            f"{self.directory} don't give: copy the identity from that machine again (`ciphermq "
            "identity export`), or run `ciphermq keys renew --new-key` here and copy this one"
        )

    # --- changes --------------------------------------------------------------------------------

    def rotate(self, suite: Suite | None = None) -> Opener:
        """Derive future keys from a new random seed, which other copies of this identity lack."""
        with locked(self.directory):
            seeds, now_ms = read_seeds(self.directory, self._secret), clock.now_ms()
            last = seeds.held[-1]
            seed = KeySeed.create(suite or last.seed.suite, now_ms // DAY_MS)
            new = HeldSeed(seed, max(now_ms, seeds.checked_ms, last.made_ms + 1))
            write_seeds(self.directory, seeds._replace(held=(*seeds.held, new)), self._secret)
        self._load()
        return self._current

    @property
    def first_day(self) -> int:
        """The day of the oldest derived key."""
        return min(each.seed.day for each in self._seeds.held)

    @property
    def seed_day(self) -> int:
        """The day of the oldest key that the current seed can derive."""
        return self._seeds.held[-1].seed.day

    @property
    def oldest_day(self) -> int:
        """The day of the oldest key, whether derived or in a key file.

        Key files from before the rotation schedule count too, because the first seed (the secret
        that yields the daily keys) was derived from such a file. Whoever has that file can compute
        all keys of that seed, even the deleted ones.
        """
        return min([self.first_day, *self._file_days])

    @property
    def file_days(self) -> list[int]:
        """For each key file from before the schedule, the last day on which senders used it.

        Keys that were never used are left out.
        """
        return [day for day in self._file_days if day]

    @property
    def has_key_files(self) -> bool:
        """Whether any key files from before the schedule are left."""
        return bool(self._in_files)

    @property
    def current_file_day(self) -> int | None:
        """The last day of the key file that ``keys.json`` names as current, or None if it names a
        derived key.

        Signing a record ends the key file's time, but a copy without a client never signs one.
        """
        state = self._state()
        if bytes.fromhex(state.current) not in self._in_files:
            return None
        end_ms = state.ends_ms.get(state.current, 0)
        if not state.version:
            # No receiver has ever used this directory, so the file counts from the day on which the
            # schedule began here. `_make_first_seed` has added a record's lifetime to that time.
            end_ms -= limits.MAX_KEY_RECORD_LIFETIME * 1000
        return max(0, end_ms) // DAY_MS

    @property
    def is_key_file_registered(self) -> bool:
        """Whether the last record that this copy has signed is for a key file."""
        return self.current_file_day is not None and self._state().version > 0

    def retire_key_file(self, before_day: int) -> None:
        """Let `delete_before` delete the current key file, if its last day is before `before_day`.

        Deleting derived keys is useless while that file stays, because it yields them all.
        """
        if (day := self.current_file_day) is None or day >= before_day:
            return
        with locked(self.directory):
            # A client may have signed a record meanwhile.
            if self.current_file_day == day:
                state = self._state()
                state.ends_ms[state.current] = day * DAY_MS
                state.current = self._current.key_id.hex()
                sealing_keys.write_state(self.directory, state)
        self._read_file_days()

    @property
    def checked_ms(self) -> int:
        """When any process of this identity last looked for keys to delete. See `note_check`."""
        return self._seeds.checked_ms

    def note_check(self, now_ms: int) -> int | None:
        """Record that we look for keys to delete at `now_ms`, and return the previous check's time.

        `now_ms` must be a time that has certainly passed, not merely what this machine's clock
        says. Returns None if the previous check was less than about an hour ago, or is dated in the
        future.
        """
        self._load()
        if abs(now_ms - self.checked_ms) < _CHECK_GAP_MS:
            return None
        with locked(self.directory):
            seeds = read_seeds(self.directory, self._secret)
            if abs(now_ms - seeds.checked_ms) < _CHECK_GAP_MS:
                return None
            write_seeds(self.directory, seeds._replace(checked_ms=now_ms), self._secret)
        self._seeds = seeds._replace(checked_ms=now_ms)
        return seeds.checked_ms if seeds.checked_ms < now_ms else None

    def first_day_of(self, key_ids: Collection[bytes]) -> int | None:
        """Return the day of the oldest of these keys, or None if this identity has none of them.

        A key file counts as day 0.
        """
        if any(key_id not in self.keyring for key_id in key_ids):
            self.reload()
        found = [self._find(key_id) for key_id in key_ids if key_id in self.keyring]
        return min((0 if key is None else key.day for key in found), default=None)

    def delete_before(self, day: int, file_day: int) -> None:
        """Delete the derived keys of the days before `day`.

        Also delete the key files from before the schedule that no sender has used since `file_day`.
        """
        if self._in_files:
            self.prune(file_day * DAY_MS)
        with locked(self.directory):
            seeds = read_seeds(self.directory, self._secret)
            *former, present = seeds.held
            # Keys are derived from secret seeds. A replaced seed is last used on the day when its
            # successor is made. Drop it once that day, plus a margin of one day, is before `day`.
            while former and (*former, present)[1].made_ms // DAY_MS + 1 < day:
                del former[0]
            held = tuple(s._replace(seed=s.seed.advanced_to(day)) for s in (*former, present))
            if held != seeds.held:
                old = (key for key in list(self._derived.values()) if key.day < day)
                self._note_deleted([key.opener.key_id.hex() for key in old])
                write_seeds(self.directory, seeds._replace(held=held), self._secret)
        self._load()

    def write_key_files(self) -> None:
        """Write each derived key that is still kept to its own file, to end the schedule.

        An identity without a rotation schedule stores its keys in that form.
        """
        self._note_last_offer()
        with locked(self.directory):
            self._load()
            state, now_ms = self._state(), clock.now_ms()
            offers = self._offers()
            # An earlier schedule may have offered the keys of days that today's schedule skips.
            for seed, made_ms in self._seeds.held:
                for day in offers if fips.allows(seed.suite) else ():
                    self._key_of(seed.advanced_to(day), made_ms)
            for key in list(self._derived.values()):
                if key.day <= now_ms // DAY_MS or key.opener is self._current:
                    with suppress(FileExistsError):
                        # An interrupted run may have written this file already.
                        sealing_keys.write_key(self.directory, key.opener, self._secret)
                    end_ms = max(scheduled_end_ms(self.schedule, key.day), offers.get(key.day, 0))
                    state.ends_ms[key.opener.key_id.hex()] = end_ms
            state.current = self._current.key_id.hex()
            sealing_keys.write_state(self.directory, state)


def check_place(directory: IdentityDirectory) -> None:
    """Raise `IdentityError` unless the sealing keys are stored durably, and can be deleted."""
    if not directory.mounted:
        if moved := directory.moved_keys_warning():
            raise IdentityError(moved)
        return
    target = directory.state / files.SEALING
    mounted = directory.mounted_files(files.SEALING)
    if secrets := [str(path) for name, path in mounted.items() if name.endswith((".key", SEEDS))]:
        raise IdentityError(
            f"{secrets[0]} can't be deleted, and would give a thief every later key: with "
            f"[rotation], move the identity's {files.SEALING}/ to {target} on a volume that lasts, "
            "and leave it out of the read-only identity"
        )
    if not exists(target / STATE):
        raise IdentityError(
            f"{target} has no sealing keys. With [rotation] they are only there, so "
            f"{STATE_VARIABLE} must name a volume that lasts: put the identity's {files.SEALING}/ "
            "there, or that of another copy. Without such a volume, give up forward secrecy: run "
            "`ciphermq keys schedule --off` on the original identity, and mount it again"
        )


def remove_seeds(directory: Path) -> None:
    """Delete the seeds in `directory`, after `ScheduledKeys.write_key_files`."""
    with locked(directory):
        system.unlink(directory / SEEDS, missing_ok=True)
        system.unlink(directory / OFFERS, missing_ok=True)
        disk.sync_directory(directory)


def _make_first_seed(directory: Path, secret: bytes | None, token: Token | None, day: int) -> None:
    with locked(directory):
        if exists(directory / SEEDS):
            return
        key = SealingKeys(directory, secret, token=token).current
        fips.check_suite(key.suite)
        if not isinstance(key, FileOpener):
            raise IdentityError(
                f"the current key in {directory} is on a token, and no key can be derived from it: "
                "remove [rotation], and run `ciphermq keys renew --new-key` first"
            )
        state = sealing_keys.read_state(directory)
        if not state.ends_ms.get(state.current):
            # This copy of the identity has never signed a key record for this key, but another copy
            # may have. So we assume that senders use the key for as long as a record can be valid.
            # Signing the first record of a derived key shortens that time.
            state.ends_ms[state.current] = clock.now_ms() + limits.MAX_KEY_RECORD_LIFETIME * 1000
            sealing_keys.write_state(directory, state)
        seed = KeySeed.of_key(key).advanced_to(day)
        write_seeds(directory, Seeds((HeldSeed(seed, 0),)), secret)
