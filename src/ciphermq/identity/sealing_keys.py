"""An identity's sealing keys: the private keys that decrypt the messages sent to it.

These files hold the current key, the former keys, and the current key's signed key record::

    sealing/<key id>.key    one private key, as `ciphermq.crypto.keystore.files` writes it, or a
                            reference to a key on a hardware token
    sealing/keys.json       the current key's id, the last record's version, and the time until
                            which senders may use each key
    sealing/record.pem      the newest key record, signed
    sealing/deleted.txt     the ids of the keys that were deleted here, one in each line
    sealing/seeds.json      with a schedule: see `ciphermq.identity.scheduled_keys`
    sealing/offers.json     with a schedule: see `ciphermq.identity.key_offers`

All processes of an identity share these files under one lock. ``keys.json`` is written to disk
before a record is sent, so a version is never used twice. Former keys are kept until their owner
deletes them, because a message that was sealed to one may wait indefinitely in a queue, among the
dead letters or in a sender's Outbox.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from ciphermq._common import disk, limits, system
from ciphermq._common.decoding import UNDECODABLE
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import exists, matching_if_permitted
from ciphermq.crypto import key_records
from ciphermq.crypto.keystore import keys, passphrase
from ciphermq.crypto.keystore.armour import armour, strip_armour
from ciphermq.crypto.keystore.files import FileOpener, decode_key, encode_key, is_elsewhere
from ciphermq.crypto.keystore.interface import Opener, Signer
from ciphermq.crypto.keystore.keyring import Keyring
from ciphermq.errors import AlgorithmNotApproved, IdentityError, KeyRecordMalformed
from ciphermq.protocol import keyrecord
from ciphermq.protocol.suites import Suite

if TYPE_CHECKING:
    # These are imported only when a token is used, so other users don't need python-pkcs11.
    from ciphermq.crypto.keystore.pkcs11.opener import TokenOpener
    from ciphermq.crypto.keystore.pkcs11.token import Token

KEY_RECORD_RENEWAL: Final = 15 * limits.DAY  # limit
"""A connected client signs a new key record once that would extend the record's validity by this
much.
"""


STATE: Final = "keys.json"
RECORD: Final = "record.pem"
SEEDS: Final = "seeds.json"
KEY_SUFFIX: Final = ".key"
_DELETED: Final = "deleted.txt"
_LOCK: Final = ".lock"
_RECORD_LABEL: Final = "CIPHERMQ KEY RECORD"
_FORMAT: Final = 1
_RENEWAL_MS: Final = KEY_RECORD_RENEWAL * 1000

STILL_USED_MS: Final = int(limits.KEY_CACHE_LIFETIME + limits.CLOCK_SKEW) * 1000
"""How long senders may go on using a key after a record of a newer key was signed."""

_KeyId = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}$")]


class SealingKeysState(msgspec.Struct, forbid_unknown_fields=True):
    """The content of ``keys.json``: what is known of the sealing keys without opening them."""

    current: _KeyId
    """The id of the key in use."""
    version: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The version of the last key record that was signed."""
    ends_ms: dict[_KeyId, int] = {}
    """For each key, the time until which honest senders may seal to it.

    That is when the key's last key record expires, or shortly after the record of a newer key was
    signed. It is 0 if the key has never had a record, or is being deleted.
    """
    format: int = _FORMAT


class SealingKeys:
    """An identity's private keys for decrypting messages, loaded from `directory`."""

    @holds_secrets
    def __init__(
        self,
        directory: Path,
        secret: bytes | None,
        *,
        token: Token | None = None,
        on_token: bool = False,
        mounted: Callable[[], Mapping[str, Path]] = dict,
    ) -> None:
        """Load the keys. Raises `IdentityError`.

        `secret` decrypts the key files. `token` is the hardware token that holds the keys that are
        not in files. If `on_token` is set, new keys are made there too. The token is not contacted
        yet, because it may be unavailable. `mounted` returns the files of a read-only mount, which
        are used in addition to `directory`.
        """
        self.directory = directory
        self._secret = secret
        self._token = token
        self._on_token = on_token
        self._mounted = mounted
        self.keyring = Keyring()
        self._current: Opener
        self._load()

    @classmethod
    @holds_secrets
    def create(cls, directory: Path, suite: Suite, secret: bytes | None) -> SealingKeys:
        """Make the directory with one key of `suite`."""
        disk.make_private_directory(directory)
        opener = _write_new_key(directory, suite, secret)
        write_state(
            directory, SealingKeysState(opener.key_id.hex(), ends_ms={opener.key_id.hex(): 0})
        )
        return cls(directory, secret)

    @classmethod
    def create_on_token(cls, directory: Path, opener: TokenOpener) -> SealingKeys:
        """Make the directory for a key that is on a token."""
        disk.make_private_directory(directory)
        _write_reference(directory, opener)
        write_state(
            directory, SealingKeysState(opener.key_id.hex(), ends_ms={opener.key_id.hex(): 0})
        )
        return cls(directory, None, token=opener.token, on_token=True)

    @property
    def current(self) -> Opener:
        """The key that new batches should be sealed to."""
        return self._current

    def reload(self) -> None:
        """Load the keys that other processes of this identity have made."""
        self._load()

    def is_stored(self, key_id: bytes) -> bool:
        """Return whether the key's file exists, so that a new process would load the key.

        The keyring can't tell, because it keeps a key after its file was deleted.
        """
        name = f"{key_id.hex()}{KEY_SUFFIX}"
        return exists(self.directory / name) or name in self._mounted()

    def look_ahead(self, key_id: bytes, made_ms: int | None = None) -> bool:
        """Try to load a key that is not in the keyring, and return whether it was found.

        An identity with a rotation schedule also searches the keys of future days, because a copy
        of it whose clock was ahead may have registered one.

        `made_ms` is the timestamp of the data that was encrypted to the key. If it is given, only
        the keys that may have been in use at that time are searched. So pass it only if the
        timestamp comes from a clock that was as far ahead as the one that chose the key.
        """
        self.reload()
        return key_id in self.keyring

    def note_offer(self, record: bytes) -> None:
        """Note until when the key record `record` offers one of this identity's keys to senders.

        Only a rotation schedule needs such notes, because only a schedule deletes keys by itself.
        """

    def has_had(self, key_id: bytes) -> bool:
        """Return whether this copy of the identity has the key, or has lost or deleted it."""
        name = key_id.hex()
        return key_id in self.keyring or name in self._state().ends_ms or name in self._deleted()

    def _deleted(self) -> list[str]:
        try:
            return (self.directory / _DELETED).read_text(errors="replace").split()
        except FileNotFoundError:
            return []

    def _note_deleted(self, key_ids: Collection[str]) -> None:
        """Remember the ids of keys that are about to be deleted. The caller holds the lock.

        An exported record may still name one of these keys. An export replaces that record only if
        it can tell that the key was ours, and not another copy's new key.
        """
        text = "".join(f"{each}\n" for each in dict.fromkeys([*self._deleted(), *key_ids]))
        disk.write_file(self.directory / _DELETED, text.encode(), replace=True)

    def last_record(self) -> bytes | None:
        """Return the newest key record that this identity has signed, or None if there is none."""
        return read_record(self.directory, self._mounted())

    def _state(self) -> SealingKeysState:
        return read_state(self.directory, self._mounted())

    def lost(self) -> list[str]:
        """Return the ids of the keys that senders may have used, but whose files are missing."""
        known = self._state().ends_ms
        return [
            key_id
            for key_id, end_ms in known.items()
            if end_ms and bytes.fromhex(key_id) not in self.keyring
        ]

    def rotate(self, suite: Suite | None = None) -> Opener:
        """Switch to a new key of `suite`, by default the current suite. Keep the former key."""
        with locked(self.directory):
            state = self._state()
            opener = self._make(suite or self._current.suite)
            state.current = opener.key_id.hex()
            state.ends_ms[state.current] = 0
            write_state(self.directory, state)
        self.keyring.add(opener)
        self._current = opener
        return opener

    def _make(self, suite: Suite) -> Opener:
        if self._token is None or not self._on_token:
            return _write_new_key(self.directory, suite, self._secret)
        from ciphermq.crypto.keystore.pkcs11.opener import TokenOpener

        opener = TokenOpener.make(self._token)
        _write_reference(self.directory, opener)
        return opener

    def prune(self, before_ms: int, keep: Collection[bytes] = ()) -> list[bytes]:
        """Delete the former keys that nobody has sealed to since `before_ms`, and return their ids.

        Whatever was sealed to them can't be opened any more. The keys whose ids are in `keep` are
        not deleted.

        A key on a token is left on the token, because it may have other uses. Keys in a mount can't
        be deleted.
        """
        with locked(self.directory):
            state = self._state()
            mounted = self._mounted()
            gone = [
                key_id
                for key_id, end_ms in state.ends_ms.items()
                if key_id != state.current
                and end_ms < before_ms
                and bytes.fromhex(key_id) not in keep
                and f"{key_id}{KEY_SUFFIX}" not in mounted
            ]
            if gone:
                # First set the keys' end times to 0, then delete the files, then remove the
                # entries. In another order, a crash could leave an entry with an end time but no
                # file, which counts as a lost key, or a file with no entry, which is never deleted.
                state.ends_ms |= dict.fromkeys(gone, 0)
                write_state(self.directory, state)
                self._note_deleted(gone)
            for key_id in gone:
                system.unlink(self.directory / f"{key_id}{KEY_SUFFIX}", missing_ok=True)
                del state.ends_ms[key_id]
                self.keyring.remove(bytes.fromhex(key_id))
            if gone:
                write_state(self.directory, state)
        return [bytes.fromhex(key_id) for key_id in gone]

    def record(self, signer: Signer, client: str, now_ms: int, not_after_ms: int) -> bytes:
        """Return the key record to register.

        The last record is reused while it is valid and matches the current key and certificate. A
        new one, valid until `not_after_ms`, is also signed if that gains more than
        `KEY_RECORD_RENEWAL` of validity.
        """
        last = self.last_record()
        if last is not None and self._still_good(last, signer, client, now_ms, not_after_ms):
            return last
        return self.new_record(signer, client, now_ms, not_after_ms)

    def new_record(
        self, signer: Signer, client: str, now_ms: int, not_after_ms: int, *, after: int = 0
    ) -> bytes:
        """Return a new record of the current key, with a higher version than all before."""
        with locked(self.directory):
            # Another process may have made a new key since this one loaded.
            self._load()
            state = self._state()
            state.version = key_records.next_version(max(state.version, after), now_ms)
            key = self._current
            state.current = key.key_id.hex()
            not_after_ms = self._record_end(key, now_ms, not_after_ms)
            for key_id in state.ends_ms.keys() - {state.current}:
                state.ends_ms[key_id] = min(state.ends_ms[key_id], now_ms + STILL_USED_MS)
            self._note_end(state, not_after_ms)
            record = key_records.make(
                signer,
                client=client,
                suite=key.suite,
                public_key=key.public_key,
                version=state.version,
                not_before_ms=now_ms,
                not_after_ms=not_after_ms,
            )
            write_state(self.directory, state)
            text = armour(_RECORD_LABEL, record)
            disk.write_file(self.directory / RECORD, text, replace=True)
        return record

    def _record_end(self, key: Opener, now_ms: int, not_after_ms: int) -> int:
        return not_after_ms

    def _note_end(self, state: SealingKeysState, not_after_ms: int) -> None:
        state.ends_ms[state.current] = max(state.ends_ms.get(state.current, 0), not_after_ms)

    def _still_good(
        self, record: bytes, signer: Signer, client: str, now_ms: int, not_after_ms: int
    ) -> bool:
        try:
            claims = keyrecord.parse(record).record
        except KeyRecordMalformed:
            return False
        return (
            claims.client == client
            and claims.key_id == self._current.key_id
            and claims.certificate_sha256 == signer.certificate_sha256
            and claims.not_before_ms <= now_ms <= claims.not_after_ms
            and not_after_ms - claims.not_after_ms <= _RENEWAL_MS
        )

    def _load(self) -> None:
        self._load_files()
        current = bytes.fromhex(self._state().current)
        if current not in self.keyring and exists(self.directory / SEEDS):
            raise IdentityError(
                f"the keys in {self.directory} follow a schedule, but this process has read an "
                "identity.toml without [rotation]: restart it if the file has that section. To end "
                "the schedule, put the section back and run `ciphermq keys schedule --off`"
            )
        if current not in self.keyring:
            raise IdentityError(
                f"the private key {self.directory / current.hex()}{KEY_SUFFIX} is missing: restore "
                "it from a backup, or what was sealed to it can't be read"
            )
        self._current = self.keyring.find(current)

    def _load_files(self) -> list[bytes]:
        """Load the key files that are new, and return the ids of their keys."""
        own = {path.name: path for path in matching_if_permitted(self.directory, f"*{KEY_SUFFIX}")}
        loaded = {f"{opener.key_id.hex()}{KEY_SUFFIX}" for opener in self.keyring}
        added = []
        for name, path in sorted({**self._mounted(), **own}.items()):
            if name.endswith(KEY_SUFFIX) and name not in loaded:
                try:
                    opener = self._read(path)
                except IdentityError:
                    if name not in own or path.is_symlink() or exists(path):
                        raise
                    continue  # another process has just deleted it
                self.keyring.add(opener)
                added.append(opener.key_id)
        return added

    @holds_secrets
    def _read(self, path: Path) -> Opener:
        data = disk.read_private(path, limit=limits.MAX_KEY_FILE)
        if not is_elsewhere(data):
            try:
                return decode_key(data, str(path), self._secret)
            except AlgorithmNotApproved as error:
                return UnapprovedKey(bytes.fromhex(path.stem.rpartition(".")[2]), error)
        from ciphermq.crypto.keystore.pkcs11.key_file import decode_reference

        return decode_reference(data, str(path), self._token)


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Hold the lock for changing the keys in `directory`.

    Also deletes the temporary copies of keys that a killed process has left there.
    """
    with disk.writing(directory):
        # A mounted identity's state directory may not have this subdirectory yet.
        disk.make_private_directory(directory)
    with disk.writing(directory), disk.locked(directory / _LOCK):
        disk.remove_temporaries(directory, f"*{KEY_SUFFIX}")
        disk.remove_temporaries(directory, SEEDS)
        yield


class UnapprovedKey:
    """A placeholder for one of this identity's keys that FIPS 140 mode forbids.

    Messages that were encrypted to this key can't be opened until FIPS mode is turned off. The
    identity can still rotate to a new key.
    """

    blocking: Final = False

    def __init__(self, key_id: bytes, error: AlgorithmNotApproved) -> None:
        self.key_id = key_id
        # An exception that is raised again keeps the frames of all earlier raises, with their
        # payloads. So keep only the text, and make a new exception each time.
        self._reason = str(error)

    @property
    def suite(self) -> Suite:
        raise AlgorithmNotApproved(self._reason)

    @property
    def public_key(self) -> bytes:
        raise AlgorithmNotApproved(self._reason)

    def unwrap(self, wrap: bytes, info: bytes) -> bytes:
        """See `ciphermq.crypto.keystore.interface.Opener`."""
        raise AlgorithmNotApproved(self._reason)


def read_state(directory: Path, mounted: Mapping[str, Path] | None = None) -> SealingKeysState:
    """Return the content of ``keys.json`` in `directory`, merged with the `mounted` copy.

    `mounted` holds the files of a read-only identity. Raises `IdentityError` if a file can't be
    used.
    """
    if not mounted or STATE not in mounted:
        return _read_state(directory / STATE)
    theirs = _read_state(mounted[STATE])
    if not exists(directory / STATE):
        return theirs
    state = _read_state(directory / STATE)
    # A key that was made in the writable state directory stays the current key until the read-only
    # mount is updated with a new one.
    made_here = exists(directory / f"{state.current}{KEY_SUFFIX}")
    if not made_here or theirs.current not in state.ends_ms:
        state.current = theirs.current
    state.version = max(state.version, theirs.version)
    state.ends_ms = theirs.ends_ms | state.ends_ms
    return state


def _read_state(path: Path) -> SealingKeysState:
    try:
        # The file has an entry for every key that this identity ever had, so it needs a large
        # limit.
        text = disk.read_private(path, limit=limits.MAX_TRUST_FILE)
        state = msgspec.json.decode(text, type=SealingKeysState)
    except UNDECODABLE as error:
        raise IdentityError(f"{path} is damaged ({error}): restore it from a backup") from error
    if state.format != _FORMAT:
        raise IdentityError(f"{path} has format {state.format}: upgrade this program")
    return state


def read_record(directory: Path, mounted: Mapping[str, Path] | None = None) -> bytes | None:
    """Return the newest key record in `directory`, or else in the `mounted` files, or else None."""
    path = directory / RECORD
    if mounted and not exists(path):
        path = mounted.get(RECORD, path)
    if not exists(path):
        return None
    try:
        text = disk.read_private(path, limit=limits.MAX_KEY_FILE)
        return strip_armour(_RECORD_LABEL, text)
    except ValueError as error:
        raise IdentityError(f"{path}: {error}; remove it, and a new one is made") from error


@holds_secrets
def _write_new_key(directory: Path, suite: Suite, secret: bytes | None) -> FileOpener:
    opener = FileOpener(suite, keys.generate(suite))
    write_key(directory, opener, secret)
    return opener


@holds_secrets
def write_key(directory: Path, key: FileOpener, secret: bytes | None) -> None:
    """Write the file of `key`. Raises `FileExistsError`."""
    # The secret is 256 random bits, so stretching it would only slow down each start.
    text = encode_key(key.suite, key.private_bytes(), secret, passphrase.CHEAP)
    disk.write_file(directory / f"{key.key_id.hex()}{KEY_SUFFIX}", text)


def _write_reference(directory: Path, opener: TokenOpener) -> None:
    from ciphermq.crypto.keystore.pkcs11.key_file import encode_reference

    disk.write_file(directory / f"{opener.key_id.hex()}{KEY_SUFFIX}", encode_reference(opener))


def write_state(directory: Path, state: SealingKeysState) -> None:
    """Replace ``keys.json``. The caller holds the directory's lock."""
    disk.write_file(directory / STATE, msgspec.json.encode(state) + b"\n", replace=True)
