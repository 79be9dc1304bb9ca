"""Opens an identity's hardware token, and plans which keys of a new identity are stored there."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec

from ciphermq._common import disk, limits, system
from ciphermq._common.installed import needing
from ciphermq._common.local_variables import holds_secrets
from ciphermq._common.presence import exists, matching, matching_if_permitted
from ciphermq.crypto.keystore import passphrase
from ciphermq.crypto.keystore.files import decode_key, encode_key, is_elsewhere, is_wrapped
from ciphermq.crypto.keystore.passphrase import STRONG, Cost
from ciphermq.crypto.keystore.pkcs11 import pin as pins
from ciphermq.crypto.keystore.pkcs11.pin import PROMPT, Pin
from ciphermq.crypto.pki import keyfile
from ciphermq.errors import CipherMQError, IdentityError, TokenAway, TokenError, UsageError
from ciphermq.identity import files, sealing_keys, seed_file
from ciphermq.identity.directory import IdentityDirectory
from ciphermq.identity.files import IdentitySettings, TokenSettings
from ciphermq.identity.sealing_keys import KEY_SUFFIX
from ciphermq.protocol.suites import Suite

with needing("an identity with a hardware token"):
    from ciphermq.crypto.keystore.pkcs11 import wrapping
    from ciphermq.crypto.keystore.pkcs11.key_file import decode_reference
    from ciphermq.crypto.keystore.pkcs11.opener import TokenOpener
    from ciphermq.crypto.keystore.pkcs11.signer import TokenSigningKey
    from ciphermq.crypto.keystore.pkcs11.token import Token

SECRET_PURPOSE: Final = "CipherMQ identity key"  # noqa: S105 - what it is for
"""The purpose label with which a token wraps the password of the key files."""

_SERIALS: Final = "token.json"
"""The file that maps the token's label to its serial number.

The number isn't written to ``identity.toml``, because that file is the user's, and because earlier
releases would then refuse a replacement token with another serial number.
"""


def open_token(path: Path, settings: TokenSettings, pin: Pin | None = None) -> Token:
    """Return the token of the identity in the directory `path`, without contacting it yet.

    By default, `pin` is read from the source that the settings name. Raises `PinError` if that
    source has no PIN.
    """
    token = Token(settings.address(), pin or pins.read(settings.pin, path))
    # The PIN must be sent only to a device that holds this identity's keys. So we register all of
    # those keys with the `Token` object now, before any of them is used.
    for file in matching_if_permitted(path / files.SEALING, f"*{KEY_SUFFIX}"):
        with suppress(IdentityError, OSError):
            # An unusable file is reported later, when the keys are loaded.
            data = disk.read_private(file, limit=limits.MAX_KEY_FILE)
            if is_elsewhere(data):
                decode_reference(data, str(file), token)
    if not settings.serial:
        token.expect_serial(_recorded_serial(path, settings.label))
        token.on_serial = partial(_record_serial, path, settings.label)
    return token


def _recorded_serial(path: Path, label: str) -> str:
    """Return the serial number recorded when the token `label` was first used, or else ""."""
    file = path / _SERIALS
    try:
        with file.open("rb") as opened:
            # The file is not secret, so its permissions are not checked.
            data = opened.read(limits.MAX_KEY_FILE)
        return msgspec.json.decode(data, type=dict[str, str]).get(label, "")
    except FileNotFoundError:
        return ""
    except (OSError, ValueError, msgspec.DecodeError) as error:
        # Without the serial number, another token of the same label could get the PIN.
        raise IdentityError(
            f"{file} can't be read ({error}): connect only the identity's own token, and delete "
            "that file"
        ) from error


def _record_serial(path: Path, label: str, serial: str) -> None:
    """Record the token's serial number, if the directory can be written.

    The number distinguishes the token from another one with the same label.
    """
    with suppress(CipherMQError, OSError):
        if serial and not _recorded_serial(path, label) and not IdentityDirectory(path).mounted:
            disk.write_file(path / _SERIALS, msgspec.json.encode({label: serial}), replace=True)


def open_secret(path: Path, token: Token | None) -> bytes:
    """Have `token` unwrap the secret that opens the key files of the identity in `path`.

    This happens once, at the start. Raises `TokenAway`, a `TokenError`, or `IdentityError`.
    """
    file = path / files.HSM_WRAPPED
    if token is None:
        raise IdentityError(
            f"{file} needs a hardware token, and identity.toml names none: restore its section "
            "[token]"
        )
    return wrapping.read(file).open(token, SECRET_PURPOSE, str(file))


@dataclass(frozen=True, kw_only=True)
class TokenPlan:
    """Says which keys of a new identity to keep on a hardware token."""

    token: Token
    pin_source: str = pins.PROMPT
    sealing: bool = True
    """Whether the key that decrypts messages (the sealing key) is on the token."""
    sealing_id: bytes | None = None
    """The id of an existing sealing key on the token, or None to create a key."""
    signing: bool = False
    """Whether the certificate's key is on the token."""
    signing_id: bytes | None = None
    """The id of an existing certificate key on the token, or None to create a key."""
    _made: list[bytes] = field(default_factory=list, repr=False)

    @contextmanager
    def undone_on_failure(self) -> Iterator[None]:
        """If the block raises, delete the keys that it made on the token: nothing uses them."""
        self._made.clear()
        try:
            yield
        except BaseException:
            for key_id in self._made:
                with suppress(TokenError, TokenAway):
                    self.token.destroy(key_id)
            raise

    def find_sealing_key(self) -> TokenOpener:
        """Return the token's decryption key, after creating it if needed and testing it."""
        if self.sealing_id is not None:
            return TokenOpener.find(self.token, self.sealing_id)
        opener = TokenOpener.make(self.token)
        self._made.append(opener.object_id)
        return opener

    def find_signing_key(self) -> TokenSigningKey:
        """Return the certificate's key on the token, after creating it if needed and testing it."""
        if self.signing_id is not None:
            return TokenSigningKey.find(self.token, self.signing_id)
        made = self.token.make_p256("CipherMQ certificate", may=("sign",))
        self._made.append(made)
        return TokenSigningKey.find(self.token, made)

    def applied_to(
        self, settings: IdentitySettings, key: ec.EllipticCurvePrivateKey
    ) -> IdentitySettings:
        """Return `settings` with this plan's token, for an identity whose certificate has `key`."""
        address = self.token.full_address()
        section = TokenSettings(
            module=address.module,
            label=address.label,
            serial=address.serial,
            pin=self.pin_source,
            signing_key=key.object_id.hex() if isinstance(key, TokenSigningKey) else "",
        )
        if not self.sealing:
            return msgspec.structs.replace(settings, token=section)
        return msgspec.structs.replace(
            settings, token=section, custody=files.PKCS11, suite=Suite.P256.name
        )


# A protected identity's key files are encrypted with a random password, which is itself encrypted
# by a passphrase or by a hardware token. The functions below only change what encrypts (wraps) that
# password. The newly wrapped password is on disk before the old one is deleted, and a key file that
# is not encrypted yet can still be read. So a crash loses nothing, and running the same command
# again completes the change.


@holds_secrets
def wrap_identity(
    path: Path,
    token: Token,
    key_id: bytes,
    *,
    phrase: str | None,
    pin_source: str = PROMPT,
    pkcs1: bool = False,
) -> None:
    """Protect the key files of the identity in `path` with the token's key `key_id`.

    `phrase` is the current passphrase, if the files are encrypted.

    Raises `UsageError` if the identity uses another token, or is protected by another key on this
    token.
    """
    with disk.locked(path / files.LOCK):
        settings = IdentitySettings.read(path)
        held = settings.token
        if held is not None and not held.address().may_be(token.address):
            raise UsageError(f"the identity {settings.name!r} uses {held.address()} already")
        secret: bytes | None
        if exists(path / files.HSM_WRAPPED):
            # A token already protects this identity. If the protecting key is `key_id`, the command
            # is being repeated after a crash, and we complete the change. If it is another key, we
            # refuse.
            known = wrapping.read(path / files.HSM_WRAPPED)
            if known.id != key_id:
                raise UsageError(
                    f"the identity {settings.name!r} is opened by the key {known.id.hex()} "
                    "already: unwrap it first"
                )
            secret = open_secret(path, token)
        else:
            secret = keyfile.read_password(path / files.WRAPPED, phrase, files.PURPOSE)
            secret = secret if secret is not None else keyfile.new_password()
            text = wrapping.wrap(secret, token, key_id, purpose=SECRET_PURPOSE, pkcs1=pkcs1)
            disk.write_file(path / files.HSM_WRAPPED, text)
        if held is None:
            address = token.full_address()
            section = TokenSettings(address.module, address.label, address.serial, pin_source)
            msgspec.structs.replace(settings, token=section).write(path)
        _rewrite(path, secret, secret)
        system.unlink(path / files.WRAPPED, missing_ok=True)


@holds_secrets
def unwrap_identity(path: Path, token: Token, *, phrase: str | None, cost: Cost = STRONG) -> None:
    """Undo `wrap_identity`: protect the key files with `phrase`, or decrypt them if it is None.

    If the token holds no other key of the identity, the token's settings are removed, so that the
    identity no longer needs a PIN.
    """
    with disk.locked(path / files.LOCK):
        if not exists(path / files.HSM_WRAPPED):
            raise UsageError(f"{path} is not opened by a token")
        secret = open_secret(path, token)
        # Rewrite the files even if they stay encrypted, because an interrupted `wrap_identity` may
        # have left some of them unencrypted.
        _rewrite(path, secret, secret if phrase is not None else None)
        if phrase is not None:
            system.unlink(path / files.WRAPPED, missing_ok=True)
            keyfile.write_password(path / files.WRAPPED, secret, phrase, files.PURPOSE, cost)
        system.unlink(path / files.HSM_WRAPPED)
        settings = IdentitySettings.read(path)
        if not _uses_token(path, settings):
            msgspec.structs.replace(settings, token=None).write(path)
            system.unlink(path / _SERIALS, missing_ok=True)


def _uses_token(path: Path, settings: IdentitySettings) -> bool:
    """Return whether the certificate's key or a sealing key of the identity is on its token."""
    return (
        settings.custody == files.PKCS11
        or settings.signs_on_token
        or any(
            is_elsewhere(disk.read_private(file, limit=limits.MAX_KEY_FILE))
            for file in matching(path / files.SEALING, f"*{KEY_SUFFIX}")
        )
    )


def _rewrite(path: Path, before: bytes | None, after: bytes | None) -> None:
    """Decrypt the key files with `before`, and encrypt them with `after`. None means plain text."""
    for name in (files.KEY, files.TLS_KEY, files.WRAPPED, files.HSM_WRAPPED):
        disk.remove_temporaries(path, name)
    sealing = path / files.SEALING
    # Without the lock, we could write back a key that another process is just deleting.
    with sealing_keys.locked(sealing):
        # We read every key before we write any. Otherwise one damaged file would fail the command
        # when other keys are already in plain text, although the identity counts as encrypted.
        keys = {
            file: keyfile.read_key(file, before)
            for file in (path / files.KEY, path / files.TLS_KEY)
            if exists(file)
        }
        openers = {
            file: decode_key(data, str(file), before)
            for file in matching(sealing, f"*{KEY_SUFFIX}")
            if not is_elsewhere(data := disk.read_private(file, limit=limits.MAX_KEY_FILE))
        }
        has_seeds = exists(sealing / sealing_keys.SEEDS)
        seeds = seed_file.read_seeds(sealing, before) if has_seeds else None
        for file, key in keys.items():
            keyfile.write_key(file, key, after, replace=True)
        for file, opener in openers.items():
            text = encode_key(opener.suite, opener.private_bytes(), after, passphrase.CHEAP)
            disk.write_file(file, text, replace=True)
        if seeds is not None:
            seed_file.write_seeds(sealing, seeds, after)


@holds_secrets
def wrap_file(path: Path, to: Path, token: Token, key_id: bytes, *, pkcs1: bool = False) -> None:
    """Encrypt the file `path` with a key of the token, into `to`, which may be the same."""
    data = disk.read_private(path, limit=limits.MAX_KEY_FILE)
    if is_wrapped(data):
        raise UsageError(f"{path} is wrapped already")
    text = wrapping.wrap(data, token, key_id, purpose=wrapping.FILE, pkcs1=pkcs1)
    disk.write_file(to, text, replace=to == path)


@holds_secrets
def unwrap_file(path: Path, to: Path, token: Token) -> None:
    """The reverse of `wrap_file`."""
    data = wrapping.read(path).open(token, wrapping.FILE, str(path))
    disk.write_file(to, data, replace=to == path)
