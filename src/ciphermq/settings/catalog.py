"""``[database]`` and ``[encryption]``: a catalog in PostgreSQL, and the key to read one of CipherMQ
1.x.

Both sections are optional. A secret can be in the configuration, in the environment or in a file of
its own, such as a container's secret.
"""

from __future__ import annotations

import base64
import binascii
from pathlib import Path
from typing import Final, Literal

from pydantic import Field, SecretStr, field_validator

from ciphermq.errors import ConfigError
from ciphermq.settings.section import Section, none_when_empty, secret_of
from ciphermq.settings.values import is_loopback

_KEY_SIZE: Final = 32


class DatabaseSection(Section):
    """``[database]``: PostgreSQL for keys and metadata; without it they are in SQLite."""

    host: str = Field(
        default="localhost",
        min_length=1,
        description="the database's host, or the directory of its Unix socket",
    )
    port: int = Field(default=5432, ge=1, le=65_535, description="its port, 1 to 65535")
    user: str = Field(default="ciphermq", min_length=1, description="the user's name")
    password: SecretStr | None = Field(
        default=None, description="the user's password; or give password_path"
    )
    password_path: Path | None = Field(
        default=None, description='a file that holds the password and nothing else; "" for none'
    )
    dbname: str = Field(
        default="ciphermq",
        min_length=1,
        description="the database's name; unless its encoding is UTF8 or SQL_ASCII, 1.x messages "
        "whose ids are not ASCII have no delivery times",
    )
    tls: Literal["auto", "verify", "prefer", "off"] = Field(
        default="auto",
        description="verify (certificate and host name), prefer (encrypted if possible, never "
        "verified), off, or auto: verify where ca_cert_path is given, else prefer",
    )
    ca_cert_path: Path | None = Field(
        default=None,
        description="the authority of the database's certificate, a PEM file; \"\": the system's",
    )
    connections: int = Field(
        default=4, ge=1, le=64, description="connections to the database, 1 to 64"
    )

    _absent = field_validator("password", "password_path", "ca_cert_path", mode="before")(
        none_when_empty
    )

    @property
    def verified(self) -> bool:
        """Whether the database's certificate is verified."""
        return self.tls == "verify" or (self.tls == "auto" and self.ca_cert_path is not None)

    @property
    def local(self) -> bool:
        """Whether the database is on this machine, so that nothing passes over a network."""
        return self.host.startswith("/") or is_loopback(self.host)

    def secret(self) -> str | None:
        """The password, from the setting or its file; `ConfigError` when the file can't be read."""
        return secret_of("database.password", self.password, self.password_path)


class EncryptionSection(Section):
    """``[encryption]``: how CipherMQ 1.x keeps public keys in its database."""

    algorithm: str = Field(
        default="x25519_chacha20_poly1305",
        description="any text; only for 1.x; both of its ciphers can be read",
    )
    aes_key: SecretStr | None = Field(
        default=None, description="32 bytes in base64; or give aes_key_path"
    )
    aes_key_path: Path | None = Field(
        default=None, description='a file that holds the key in base64; "" for none'
    )

    _absent = field_validator("aes_key", "aes_key_path", mode="before")(none_when_empty)

    def key(self) -> bytes:
        """The key's 32 bytes; `ConfigError`, which doesn't show the value, when it is missing or
        wrong."""
        text = secret_of("encryption.aes_key", self.aes_key, self.aes_key_path)
        if not text:
            raise ConfigError(
                "encryption.aes_key is missing; allowed: 32 bytes in base64, or aes_key_path: in "
                "CipherMQ 1.x it is what the public keys in the database are encrypted with"
            )
        try:
            # White space is removed: mail programs and `base64` wrap long lines.
            key = base64.b64decode("".join(text.split()), validate=True)
        except (binascii.Error, ValueError):
            raise ConfigError(
                "encryption.aes_key is not base64; allowed: 32 bytes in base64, as `openssl rand "
                "-base64 32` makes them"
            ) from None
        if len(key) != _KEY_SIZE:
            raise ConfigError(
                f"encryption.aes_key has {len(key)} bytes; allowed: {_KEY_SIZE} bytes in base64, "
                "as `openssl rand -base64 32` makes them"
            )
        return key


class TokenSection(Section):
    """``[token]``: the token with the key that `ciphermq hsm wrap` has wrapped the at-rest key
    with."""

    module_path: Path = Field(
        default=Path("/usr/lib/x86_64-linux-gnu/opensc-pkcs11.so"),
        description="the token's PKCS#11 module, a shared object",
    )
    label: str = Field(default="", description="the token's label; or give serial")
    serial: str = Field(default="", description="the token's serial number")
    pin: str = Field(
        default="env:CIPHERMQ_PIN",
        description='where its PIN comes from, "env:NAME" or "file:PATH" (a relative path is one '
        "beside the at-rest key); never the PIN itself",
    )
