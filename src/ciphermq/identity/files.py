"""The layout of an identity's directory, and functions for its files that hold no secret.

::

    identity.toml           name, url, server_name, suite, [token], [one_x], [rotation]: editable
    cert.pem  key.pem       the certificate and its key, for signatures and TLS
    key.pass                the password of the key files, encrypted with the passphrase; absent:
                            the keys are not encrypted
    key.wrapped             instead of key.pass: that password, encrypted for a hardware token
    tls-cert.pem  -key.pem  a second pair, only for TLS, if the key of cert.pem is on a token
    ca.crt    crl.pem       trusted CAs, and CRLs
    sealing/                the keys that messages are sealed (encrypted) to
    one_x/                  the key that messages of CipherMQ 1.x are sealed to, if it accepts any
    groups/                 the newest record of each group that it owns, confirmed or not
    trust.json              the certificate keys and key versions seen of other clients
    audit-heads.json        the latest hashes seen of each broker's audit trail
    request.pem             the certificate request, until the certificate is installed

Files with secrets have mode 0600, in a directory with mode 0700. If the directory is read-only,
changed files go to a separate state directory: see `ciphermq.identity.directory`.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec
from cryptography import x509

from ciphermq._common import disk, limits, textfile
from ciphermq._common.linux_only import refuse_on_windows
from ciphermq._common.presence import exists
from ciphermq.crypto.keystore.pkcs11.address import TokenAddress
from ciphermq.crypto.keystore.pkcs11.pin import PROMPT, check_source
from ciphermq.crypto.pki import crl_file, names, pem
from ciphermq.crypto.pki.crl import RevocationList
from ciphermq.errors import (
    ConfigError,
    IdentityError,
    IdentityNotFound,
)
from ciphermq.protocol import ids
from ciphermq.protocol.suites import DEFAULT_SUITE, Suite
from ciphermq.protocol.v1_format import PayloadCipher, SessionSeal

SETTINGS: Final = "identity.toml"
CERTIFICATE: Final = "cert.pem"
KEY: Final = "key.pem"
WRAPPED: Final = "key.pass"
HSM_WRAPPED: Final = "key.wrapped"
TLS_CERTIFICATE: Final = "tls-cert.pem"
TLS_KEY: Final = "tls-key.pem"
CERTIFICATES: Final = (CERTIFICATE, TLS_CERTIFICATE)
CA_CERTIFICATES: Final = "ca.crt"
CRL: Final = "crl.pem"
SEALING: Final = "sealing"
GROUPS: Final = "groups"
V1: Final = "one_x"
V1_PRIVATE_KEY: Final = "receiver_private.key"
V1_PUBLIC_KEY: Final = "receiver_public.key"
TRUST: Final = "trust.json"
AUDIT_HEADS: Final = "audit-heads.json"
REQUEST: Final = "request.pem"
NEXT_KEY: Final = "next-key.pem"
"""The new private key of a pending certificate request. It is kept here until the CA answers."""
PURPOSE: Final = "CipherMQ identity key"
ANOTHER_KEY: Final = (
    "it needs a new key, with `ciphermq identity renew {0} --new-key` on the CA's machine, or "
    "`ciphermq identity request {0} --new-key` on its own machine"
)
"""The advice that is shown for a revoked certificate. Format it with the client's name."""
LOCK: Final = ".lock"
_HEAD: Final = "# A CipherMQ identity.\n"
_BASIC_KEYS: Final = ("name", "url", "server_name", "suite")

MAX_RETENTION_DAYS: Final = 1000  # limit
"""The longest time for which a rotation schedule may keep old keys, in days. The limit exists
because a group's record must be able to hold one former key for each of those days.
"""

FILES: Final = "files"
PKCS11: Final = "pkcs11"


class V1IdentitySettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """``[one_x]`` in ``identity.toml``: the settings for messages of CipherMQ 1.x.

    They say whether the identity accepts such messages, which anybody can forge, and how its 1.x
    peers encrypt them.
    """

    dialect: str
    """How 1.x peers encrypt a message's session key, as a `SessionSeal` value. There is no default,
    because the two ways are incompatible.
    """
    enabled: bool = False
    """Whether 1.x messages are opened. Otherwise they are dead-lettered."""
    cipher: str = PayloadCipher.CHACHA20_POLY1305.value
    separate_tag: bool = False
    """Whether outgoing messages carry the authentication tag in a separate field, as 1.4.0
    expects.
    """
    keys: str = V1
    """The directory of the 1.x key, relative to the identity's directory. An export includes the
    key only if it is in the default directory.
    """


class TokenSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """``[token]`` in ``identity.toml``: the hardware token that holds keys of this identity."""

    module: str
    """The path of its PKCS#11 module (a shared object)."""
    label: str = ""
    serial: str = ""
    """The token's serial number. Either this or `label` is enough to identify the token."""
    pin: str = PROMPT
    """Where the PIN comes from: ``env:NAME``, ``file:PATH`` (relative to the identity's directory),
    or ``prompt``. With ``prompt``, $CIPHERMQ_PIN is used if it is set.
    """
    signing_key: str = ""
    """The id of the certificate's key on the token, in hexadecimal, or empty if that key is in
    ``key.pem``.
    """

    @property
    def signing_id(self) -> bytes | None:
        """`signing_key` as bytes, or None if the certificate's key is not on the token."""
        return bytes.fromhex(self.signing_key) or None

    def address(self) -> TokenAddress:
        """Return the token's address."""
        return TokenAddress(self.module, self.label, self.serial)


class RotationSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """``[rotation]`` in ``identity.toml``: when decryption keys are replaced and deleted.

    Each key is the current one for a period of `every_days`. A key's age counts from the beginning
    of its period.
    """

    every_days: int = 7
    """For how many days each key is the current one."""
    offline_days: int = 14
    """For how many days others can keep sending to this identity while none of its clients is
    connected.
    """
    retention_days: int = 30
    """The age in days at which a key is deleted."""
    max_retention_days: int | None = None
    """The age at which a key is deleted even if waiting messages need it. None means three times
    `retention_days`.
    """

    def __post_init__(self) -> None:
        longest = limits.MAX_KEY_RECORD_LIFETIME // limits.DAY - 1
        if min(self.every_days, self.offline_days) < 1 or self.record_days > longest:
            raise ValueError(
                f"every_days = {self.every_days} and offline_days = {self.offline_days} must be at "
                f"least 1 each, and {longest} together at most"
            )
        if not self.record_days < self.retention_days <= MAX_RETENTION_DAYS:
            raise ValueError(
                f"retention_days = {self.retention_days} must be {self.record_days + 1} to "
                f"{MAX_RETENTION_DAYS}: senders can seal to a key for every_days + offline_days"
            )
        if not self.retention_days <= self.limit_days <= MAX_RETENTION_DAYS:
            raise ValueError(
                f"max_retention_days = {self.limit_days} must be {self.retention_days} "
                f"(retention_days) to {MAX_RETENTION_DAYS}"
            )

    @property
    def record_days(self) -> int:
        """A decryption key's age in days when its last key record expires.

        From then on, senders no longer encrypt to that key.
        """
        return self.every_days + self.offline_days

    @property
    def limit_days(self) -> int:
        """`max_retention_days`, or its default."""
        if self.max_retention_days is None:
            return min(3 * self.retention_days, MAX_RETENTION_DAYS)
        return self.max_retention_days

    def period_of(self, day: int) -> int:
        """Return the first day of the period that `day` is in. Days count from 1970 in UTC."""
        return day - day % self.every_days


_SECTIONS: Final[dict[str, type[msgspec.Struct]]] = {
    "token": TokenSettings,
    "one_x": V1IdentitySettings,
    "rotation": RotationSettings,
}


class IdentitySettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of ``identity.toml``.

    Optional settings are written only if they differ from their defaults, and a struct becomes a
    section. The file may come from an untrusted source, so no setting names a command to run.
    """

    name: str
    url: str
    """The broker's address, ``cmq://host:port``. It is empty in a new identity that still waits for
    its certificate.
    """
    server_name: str = ""
    """The name that the broker's certificate must have, or empty for the host in `url`."""
    suite: str = DEFAULT_SUITE.name
    custody: str = FILES
    """Where new decryption keys are stored: ``files``, or ``pkcs11`` for the hardware token that
    the section ``[token]`` names.
    """
    token: TokenSettings | None = None
    one_x: V1IdentitySettings | None = None
    rotation: RotationSettings | None = None
    crl_number_in_batches: bool | None = None
    """Whether each batch carries the number of the sender's CRL, so that receivers notice if their
    own CRL is older. With None, a flag in the CRL decides.
    """
    numbering: bool = True
    """Whether messages are numbered, so that receivers notice missing ones."""
    dedicated_issuer: bool = False
    """Whether the identity's CAs issue certificates only for this message queue. If so, every
    client certificate may sign, no CRL is needed, and a client's certificate key may change.
    """

    @property
    def signs_on_token(self) -> bool:
        """Whether the certificate's key is on the hardware token.

        If so, the identity has a second certificate for TLS.
        """
        return self.token is not None and self.token.signing_id is not None

    def sends_number_of(self, crl: RevocationList) -> bool:
        """Return whether the batches that this identity sends carry the number of `crl`."""
        chosen = self.crl_number_in_batches
        return crl.number_in_batches if chosen is None else chosen

    @classmethod
    def read(cls, directory: Path, schedule: Mapping[str, int] | None = None) -> IdentitySettings:
        """Read the settings of the identity in `directory`.

        Raises `IdentityNotFound` if there is no identity, and `ConfigError` for a bad value.

        The values in `schedule` replace the file's values in ``[rotation]`` before they are
        checked.
        """
        path = directory / SETTINGS
        try:
            return cls.parse(textfile.read_config(path), str(path), schedule)
        except FileNotFoundError, NotADirectoryError:
            raise IdentityNotFound(
                f"there is no identity in {directory}: make one with `ciphermq identity add`, or "
                "import a file with `ciphermq identity import`"
            ) from None
        except OSError as error:
            raise IdentityError(f"{path} can't be read: {error.strerror}") from error

    @classmethod
    def parse(
        cls, content: bytes, where: str, schedule: Mapping[str, int] | None = None
    ) -> IdentitySettings:
        """Parse and check the settings. Raises `ConfigError`, whose message begins with `where`."""
        try:
            values = _tables(textfile.decode(content))
            _check_names(values)
            if schedule is not None and isinstance(values.setdefault("rotation", {}), dict):
                values["rotation"].update(schedule)
            _check_days(values.get("rotation"))
            settings = msgspec.convert(values, cls)
        except UnicodeDecodeError as error:
            raise ConfigError(f"{where}: {textfile.why_none(error)}") from error
        except (ValueError, RecursionError, msgspec.ValidationError) as error:
            raise ConfigError(f"{where}: {error}") from error
        for key in ("url", "server_name"):
            # These values are displayed, and an untrusted file could put terminal codes in them.
            if not (value := getattr(settings, key)).isprintable():
                raise ConfigError(f"{where}: {key} = {value!r} has control characters")
        if not ids.is_client_id(settings.name):
            raise ConfigError(f"{where}: name = {settings.name!r} is not a client id")
        if settings.suite not in Suite.__members__:
            allowed = ", ".join(Suite.__members__)
            raise ConfigError(f"{where}: suite = {settings.suite!r} is not one of {allowed}")
        _check_custody(settings, where)
        if settings.token is not None:
            refuse_on_windows(f"{where}: a hardware token")
            _check_token(settings.token, where)
        if settings.one_x is not None:
            _check_v1(settings.one_x, where)
        return settings

    def _values(self) -> dict[str, Any]:
        """Return the settings to write: the basic ones, and others that aren't the default."""
        values: dict[str, Any] = msgspec.to_builtins(self)
        for field in msgspec.structs.fields(self):
            if field.name not in _BASIC_KEYS and getattr(self, field.name) == field.default:
                del values[field.name]
        return values

    def to_toml(self) -> bytes:
        """Return the text of a new file."""
        return self._edited(_HEAD)

    def _edited(self, text: str) -> bytes:
        from ciphermq.identity import settings_text  # imports tomlkit, which is slow

        return settings_text.edited(text, msgspec.to_builtins(self), self._values()).encode()

    def write(self, directory: Path) -> None:
        """Write ``identity.toml``. An existing file keeps its comments, unless it is no TOML."""
        path, text = directory / SETTINGS, _HEAD
        with suppress(OSError, ValueError):
            existing = textfile.decode(textfile.read_config(path))
            textfile.parse_toml(existing)
            text = existing
        content = self._edited(text)
        disk.write_file(path, content, mode=disk.PUBLIC, replace=True)


def _tables(text: str) -> dict[str, Any]:
    try:
        return textfile.parse_toml(text)
    except ValueError as error:
        raise ValueError(f"{error}{textfile.toml_slip(text, error)}") from None


def _check_names(values: dict[str, Any]) -> None:
    """Raise `ValueError` for an unknown setting, or a setting that is in the wrong section."""
    known = IdentitySettings.__struct_fields__
    for key in values:
        if key in RotationSettings.__struct_fields__:
            raise ValueError(f"{key} must be below a line [rotation]")
        if key not in known:
            raise ValueError(f"there is no setting or section {key!r:.40}, only {', '.join(known)}")
    # A top-level setting that a user appends to the file ends up in the file's last section.
    for name, section in _SECTIONS.items():
        for key in values[name] if isinstance(values.get(name), dict) else ():
            if key in known and key not in section.__struct_fields__:
                raise ValueError(f"{key} is no setting of [{name}]: move it above all sections")


def _check_days(rotation: object) -> None:
    """Raise `ValueError` unless ``[rotation]`` has only its own keys, with whole numbers."""
    known = RotationSettings.__struct_fields__
    for key, value in rotation.items() if isinstance(rotation, dict) else ():
        if key not in known:
            raise ValueError(f"[rotation] has no setting {key!r:.40}, only {', '.join(known)}")
        if type(value) is not int:
            raise ValueError(
                f"rotation.{key} = {value!r:.40} must be a whole number of days, without quotes "
                "or a unit"
            )


def _check_custody(settings: IdentitySettings, where: str) -> None:
    if settings.custody not in {FILES, PKCS11}:
        raise ConfigError(
            f"{where}: custody = {settings.custody!r} is not one of {FILES}, {PKCS11}"
        )
    if settings.custody == PKCS11 and settings.rotation is not None:
        raise ConfigError(
            f'{where}: [rotation] can\'t be used with custody = "{PKCS11}": keys that are derived '
            "from a seed are not on the token"
        )
    if settings.custody == PKCS11 and settings.token is None:
        raise ConfigError(f'{where}: custody = "{PKCS11}" needs a section [token]')
    if settings.custody == PKCS11 and settings.suite != Suite.P256.name:
        raise ConfigError(
            f'{where}: custody = "{PKCS11}" needs suite = "{Suite.P256.name}", not '
            f"{settings.suite!r}: tokens support no other"
        )


def _check_token(settings: TokenSettings, where: str) -> None:
    for key in ("module", "label", "serial"):
        if not (value := getattr(settings, key)).isprintable():
            raise ConfigError(f"{where}: token.{key} = {value!r} has control characters")
    if not settings.module:
        raise ConfigError(f"{where}: token.module is empty; it must be a PKCS#11 module's path")
    if not settings.label and not settings.serial:
        raise ConfigError(f"{where}: [token] needs a label or a serial, or it could be any token")
    check_source(settings.pin, f"{where}: token.pin")
    try:
        size = len(bytes.fromhex(settings.signing_key))
    except ValueError:
        size = limits.MAX_TOKEN_KEY_ID + 1
    if size > limits.MAX_TOKEN_KEY_ID:
        raise ConfigError(
            f"{where}: token.signing_key = {settings.signing_key!r} is not a hexadecimal key id"
        )


def _check_v1(settings: V1IdentitySettings, where: str) -> None:
    for key, kind in (("dialect", SessionSeal), ("cipher", PayloadCipher)):
        value = getattr(settings, key)
        allowed = [str(member) for member in kind]
        if value not in allowed:
            raise ConfigError(
                f"{where}: one_x.{key} = {value!r} is not one of {', '.join(allowed)}"
            )
    if not settings.keys or not settings.keys.isprintable():
        raise ConfigError(f"{where}: one_x.keys = {settings.keys!r} is not a directory name")


def read_certificate(directory: Path, name: str = CERTIFICATE) -> x509.Certificate:
    """Return the identity's own certificate, or the one in the file `name`."""
    path = directory / name
    try:
        certificate = names.readable(x509.load_pem_x509_certificate(textfile.read_pem(path)))
        certificate.public_key()
        return certificate
    except FileNotFoundError:
        if exists(directory / REQUEST):
            raise IdentityError(
                f"{directory} has no certificate yet: have {directory / REQUEST} signed on the "
                "CA's machine (`ciphermq ca sign`), and import the answer with `ciphermq identity "
                "import`"
            ) from None
        raise IdentityError(f"{path} is missing: restore it from a backup") from None
    except (OSError, *names.UNREADABLE) as error:
        raise IdentityError(f"{path} can't be read: {error}") from error


def read_ca_certificates(directory: Path) -> tuple[bytes, ...]:
    """Return the CAs' certificates in ``ca.crt``, DER."""
    path = directory / CA_CERTIFICATES
    try:
        found = pem.blocks("CERTIFICATE", textfile.read_pem(path))
    except OSError as error:
        raise IdentityError(f"{path} can't be read: {error.strerror}") from error
    if not found:
        raise IdentityError(f"{path} holds no certificate: get it from the CA again")
    return found


def read_crls(directory: Path, name: str = CRL) -> tuple[bytes, ...]:
    """Return the CRLs (DER) in ``crl.pem`` or in the file `name`, or () if it is missing."""
    path = directory / name
    try:
        return pem.blocks("X509 CRL", textfile.read_pem(path)) if exists(path) else ()
    except OSError as error:
        raise IdentityError(f"{path} can't be read: {error.strerror}") from error


def crls_of(directory: Path, authority: x509.Certificate) -> list[RevocationList]:
    """Return the CRLs in ``crl.pem`` that `authority` has signed, or [] if it is unreadable."""
    with suppress(IdentityError):
        return crl_file.signed_by(read_crls(directory), [authority])
    return []


def write_crls(directory: Path, new: RevocationList) -> None:
    """Put `new` into ``crl.pem`` in place of that CA's former CRL."""
    others = []
    for der in read_crls(directory):
        # Drop a damaged CRL. It protects nobody, and the new CRL may be meant to replace it.
        with suppress(*names.UNREADABLE):
            if x509.load_der_x509_crl(der).issuer != new.issuer.subject:
                others.append(der)
    text = b"".join(pem.block("X509 CRL", der) for der in [*others, new.der])
    disk.write_file(directory / CRL, text, mode=disk.PUBLIC, replace=True)
